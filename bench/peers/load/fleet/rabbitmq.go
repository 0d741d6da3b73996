// RabbitMQ Streams: a publisher with confirmations, which has a name for idempotence. The consumer gives a credit for
// each chunk.
package main

import (
	"fmt"
	"strconv"
)

type rabbitmq struct{}

const (
	declarePublisher, publish, publishConfirm, subscribe, deliver, credit = 1, 2, 3, 7, 8, 9
	peerProperties, saslHandshake, saslAuthenticate, tune, open           = 17, 18, 19, 20, 21
)

func (rabbitmq) length(data []byte) int { return sizedLength(data) }

func command(out []byte, key byte) []byte { return append(out, 0, 0, 0, 0, 0, key, 0, 1) }

func call(l *link, key byte, fields []byte) {
	answer := l.ask(sized(append(be.AppendUint32(command(nil, key), 1), fields...)))
	if answer[5] != key || be.Uint16(answer[12:]) != 1 {
		fail("command %d: %q", key, answer)
	}
}

func logIn(l *link) {
	const guest = "\x00guest\x00guest"
	call(l, peerProperties, make([]byte, 4))
	call(l, saslHandshake, nil)
	call(l, saslAuthenticate, append(be.AppendUint32(appendText(nil, "PLAIN"), uint32(len(guest))), guest...))
	l.ask(nil)
	l.write(sized(be.AppendUint32(be.AppendUint32(command(nil, tune), 1<<20), 0))) // no heartbeats
	call(l, open, appendText(nil, "/"))
}

func (rabbitmq) open(d *device) {
	logIn(d.link)
	name := ""
	if idempotent {
		name = "d" + strconv.Itoa(d.number)
	}
	call(d.link, declarePublisher, appendText(appendText([]byte{0}, name), d.topic))
}

func (rabbitmq) request(out []byte, d *device, value []byte) []byte {
	out = be.AppendUint64(append(command(out, publish), 0, 0, 0, 0, 1), uint64(d.acked))
	const amqpData = "\x00\x53\x75\xa0"
	out = append(be.AppendUint32(out, uint32(len(amqpData)+1+valueSize)), amqpData...)
	return sized(append(append(out, valueSize), value...))
}

func (rabbitmq) reply(d *device, frame []byte) (bool, int64, error) {
	if frame[5] != publishConfirm || int64(be.Uint64(frame[13:])) != d.acked {
		return false, 0, fmt.Errorf("%q", frame)
	}
	return true, noOffset, nil
}

func (r rabbitmq) subscribe(address, topic string) *link {
	l := connect(r, address)
	logIn(l)
	call(l, subscribe, append(appendText([]byte{0}, topic), 0, 1, 0, 100, 0, 0, 0, 0)) // from the first, 100 credits
	return l
}

func (rabbitmq) delivered(l *link, frame []byte) []byte {
	if frame[5] == deliver {
		l.write(sized(append(command(nil, credit), 0, 0, 1)))
	}
	return frame
}

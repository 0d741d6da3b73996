// NATS JetStream: a publish with a reply subject, and Nats-Msg-Id for idempotence. The consumer is pushed to, is kept
// in memory, and acknowledges nothing.
package main

import (
	"bytes"
	"fmt"
	"strconv"
)

type nats struct{}

var crlf = []byte("\r\n")

func (nats) length(data []byte) int {
	line, _, found := bytes.Cut(data, crlf)
	if !found {
		return 0
	}
	if bytes.HasPrefix(line, []byte("MSG")) || bytes.HasPrefix(line, []byte("HMSG")) {
		return len(line) + 2 + leadingNumber(line[bytes.LastIndexByte(line, ' ')+1:]) + 2
	}
	return len(line) + 2
}

func leadingNumber(text []byte) (value int) {
	for ; len(text) > 0 && text[0] >= '0' && text[0] <= '9'; text = text[1:] {
		value = value*10 + int(text[0]-'0')
	}
	return value
}

func listen(l *link, subject string) {
	l.ask(nil)
	l.ask([]byte(`CONNECT {"verbose":false,"headers":true,"no_responders":true}` + "\r\nSUB " + subject + " 1\r\nPING\r\n"))
}

func isPing(l *link, frame []byte) bool {
	if bytes.HasPrefix(frame, []byte("PING")) {
		l.write([]byte("PONG\r\n"))
		return true
	}
	return false
}

func (nats) open(d *device) { listen(d.link, "d"+strconv.Itoa(d.number)) }

func (nats) request(out []byte, d *device, value []byte) []byte {
	header := make([]byte, 0, 64)
	if idempotent {
		header = strconv.AppendInt(append(header, "NATS/1.0\r\nNats-Msg-Id: "...), int64(d.number), 10)
		header = append(strconv.AppendInt(append(header, '-'), d.acked, 10), "\r\n\r\n"...)
		out = append(out, 'H')
	}
	out = strconv.AppendInt(append(append(append(out, "PUB "...), d.topic...), ".x d"...), int64(d.number), 10)
	if idempotent {
		out = strconv.AppendInt(append(out, ' '), int64(len(header)), 10)
	}
	out = strconv.AppendInt(append(out, ' '), int64(len(header)+valueSize), 10)
	return append(append(append(append(out, crlf...), header...), value...), crlf...)
}

func (nats) reply(d *device, frame []byte) (bool, int64, error) {
	if isPing(d.link, frame) || bytes.HasPrefix(frame, []byte("INFO")) {
		return false, 0, nil
	}
	_, sequence, found := bytes.Cut(frame, []byte(`"seq":`))
	if !found || bytes.Contains(frame, []byte(`"error"`)) {
		return false, 0, fmt.Errorf("%q", frame)
	}
	return true, int64(leadingNumber(bytes.TrimLeft(sequence, " "))), nil
}

func (n nats) subscribe(address, topic string) *link {
	l := connect(n, address)
	listen(l, "live")
	body := `{"stream_name":"` + topic + `","config":{"deliver_subject":"live","ack_policy":"none","mem_storage":true}}`
	answer := l.ask(fmt.Appendf(nil, "PUB $JS.API.CONSUMER.CREATE.%s live %d\r\n%s\r\n", topic, len(body), body))
	if bytes.Contains(answer, []byte(`"error"`)) {
		fail("%q", answer)
	}
	return l
}

func (nats) delivered(l *link, frame []byte) []byte {
	isPing(l, frame)
	return frame
}

// zbroker: ZBP/1 over ZMTP 3.0, with acks=all. The consumer takes pushes, and fetches those that were dropped.
package main

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"net"
	"strconv"
	"time"
)

type zbroker struct{}

const zmtpMore, zmtpLong, zmtpCommand, zmtpGreeting = 1, 2, 4, 64
const batchHeader = 100

// The one live consumer.
var reader struct {
	fetches *link
	topic   string
	next    int64
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func (zbroker) length(data []byte) int {
	switch {
	case len(data) > 0 && data[0] == 0xff:
		return zmtpGreeting
	case len(data) >= 2 && data[0]&zmtpLong == 0:
		return 2 + int(data[1])
	case len(data) >= 9:
		return 9 + int(be.Uint64(data[1:]))
	}
	return 0
}

func shortFrame(flags byte, body string) []byte {
	return append([]byte{flags, byte(len(body))}, body...)
}

func greet(l *link, socket string) {
	greeting := make([]byte, zmtpGreeting)
	copy(greeting, "\xff\x00\x00\x00\x00\x00\x00\x00\x00\x7f\x03\x00NULL")
	l.ask(greeting)
	l.ask(shortFrame(zmtpCommand, fmt.Sprintf("\x05READY\x0bSocket-Type\x00\x00\x00%c%s", len(socket), socket)))
}

// An unsigned field of a MessagePack map; 0 if it is left out.
func field(head []byte, name string) (value int64, found bool) {
	_, rest, found := bytes.Cut(head, []byte(name))
	if !found {
		return 0, false
	}
	if rest[0] < 0x80 {
		return int64(rest[0]), true
	}
	for _, part := range rest[1 : 1+1<<(rest[0]-0xcc)] {
		value = value<<8 | int64(part)
	}
	return value, true
}

func (zbroker) open(d *device) {
	greet(d.link, "DEALER")
	if idempotent {
		insist(func() error {
			head, found := d.ask(shortFrame(0, "\x81\xa2op\xb0init_producer_id")), false
			if d.producer, found = field(head, "\xabproducer_id"); !found {
				return fmt.Errorf("%q", head)
			}
			return nil
		})
	}
}

func (zbroker) request(out []byte, d *device, value []byte) []byte {
	out = append(out, "\x01?\x83\xa2op\xa7produce\xa9partition\x00\xa5topic\xd9"...)
	out = append(append(out, byte(len(d.topic))), d.topic...)
	out[1] = byte(len(out) - 2)
	const payload = 7 + valueSize
	out = append(out, 0, batchHeader+payload)
	batch, now := len(out), uint64(time.Now().UnixMilli())
	out = append(out, "ZBAT\x01\x00\x00\x00\x01\x00\x00\x00"...)
	out = le.AppendUint64(le.AppendUint64(le.AppendUint32(le.AppendUint32(out, payload), payload), now), now)
	if idempotent {
		out = le.AppendUint32(le.AppendUint64(le.AppendUint64(out, uint64(d.producer)), uint64(d.acked)), 0)
	} else {
		out = append(out, nobody[:20]...)
	}
	out = append(out, make([]byte, 44)...)
	out = append(append(append(out, 0x91, 0x94, 0, 0xc0, 0xc4, valueSize), value...), 0x90)
	crc := crc32.Update(crc32.Checksum(out[batch:batch+56], castagnoli), castagnoli, out[batch+batchHeader:])
	le.PutUint32(out[batch+56:], crc)
	return out
}

// Fields of -1, which a producer without an id sends.
var nobody = bytes.Repeat([]byte{0xff}, 20)

func (zbroker) reply(d *device, frame []byte) (bool, int64, error) {
	if isHeartbeat(d.link, frame) {
		return false, 0, nil
	}
	if !bytes.Contains(frame, []byte("\xa2op\xa7produce")) {
		return false, 0, fmt.Errorf("%q", frame)
	}
	offset, _ := field(frame, "\xabbase_offset")
	return true, offset, nil
}

func (z zbroker) subscribe(address, topic string) *link {
	host, base, _ := net.SplitHostPort(address)
	port, _ := strconv.Atoi(base)
	reader.fetches, reader.topic = connect(z, address), topic
	greet(reader.fetches, "DEALER")
	l := connect(z, net.JoinHostPort(host, strconv.Itoa(port+1)))
	greet(l, "SUB")
	l.ask(shortFrame(0, "\x01"+topic+"/0/")) // a beacon says that the subscription holds
	return l
}

func (zbroker) delivered(l *link, frame []byte) []byte {
	if isHeartbeat(l, frame) || frame[0]&zmtpMore != 0 {
		return nil
	}
	batch := body(frame)
	if !bytes.HasPrefix(batch, []byte("ZBAT")) {
		end, _ := field(batch, "\xaehigh_watermark")
		return fetchUntil(end)
	}
	if missed := fetchUntil(baseOffset(batch)); missed != nil {
		return append(missed, unseen(batch)...)
	}
	return unseen(batch)
}

func body(frame []byte) []byte {
	if frame[0]&zmtpLong != 0 {
		return frame[9:]
	}
	return frame[2:]
}

func baseOffset(batch []byte) int64 {
	return int64(le.Uint64(batch[60:]))
}

// Leaves out the batches that were read before. Each has one record.
func unseen(chunk []byte) []byte {
	from := 0
	for at := 0; at < len(chunk); {
		isNew := baseOffset(chunk[at:]) == reader.next
		if at += batchHeader + int(le.Uint32(chunk[at+12:])); isNew {
			reader.next++
		} else {
			from = at
		}
	}
	return chunk[from:]
}

// The devices wait meanwhile, so a dropped push costs zbroker more here than in a real fleet.
func fetchUntil(end int64) (chunks []byte) {
	for l := reader.fetches; reader.next < end; {
		head := be.AppendUint64([]byte("\x84\xa2op\xa5fetch\xa9partition\x00\xa6offset\xcf"), uint64(reader.next))
		head = fmt.Appendf(head, "\xa5topic\xd9%c%s", len(reader.topic), reader.topic)
		frame := l.ask(shortFrame(0, string(head)))
		for isHeartbeat(l, frame) {
			frame = l.ask(nil)
		}
		if frame[0]&zmtpMore == 0 {
			fail("a fetch at offset %d got %q", reader.next, frame)
		}
		chunks = append(chunks, unseen(body(l.ask(nil)))...)
	}
	return chunks
}

func isHeartbeat(l *link, frame []byte) bool {
	if frame[0] == zmtpCommand {
		l.write(shortFrame(zmtpCommand, "\x04PONG"))
	}
	return frame[0] == zmtpCommand
}

// Redis Streams: XADD. The consumer repeats XREAD BLOCK.
package main

import (
	"bytes"
	"fmt"
	"strconv"
)

type redis struct{}

func (r redis) length(data []byte) int {
	line, _, found := bytes.Cut(data, crlf)
	if !found {
		return 0
	}
	size := len(line) + 2
	switch line[0] {
	case '$':
		size += leadingNumber(line[1:]) + 2
	case '*':
		for left := leadingNumber(line[1:]); left > 0; left-- {
			element := r.length(data[size:])
			if size += element; element == 0 || size > len(data) {
				return 0
			}
		}
	}
	return size
}

func (redis) open(d *device) {}

func (redis) request(out []byte, d *device, value []byte) []byte {
	out = strconv.AppendInt(append(out, "*5\r\n$4\r\nXADD\r\n$"...), int64(len(d.topic)), 10)
	out = append(append(append(out, crlf...), d.topic...), "\r\n$1\r\n*\r\n$1\r\nv\r\n$"...)
	return append(append(append(strconv.AppendInt(out, valueSize, 10), crlf...), value...), crlf...)
}

func (redis) reply(d *device, frame []byte) (bool, int64, error) {
	if frame[0] != '$' {
		return false, 0, fmt.Errorf("%q", frame)
	}
	return true, noOffset, nil
}

func readAfter(l *link, id []byte) {
	l.write(fmt.Appendf(nil, "XREAD BLOCK 0 STREAMS %s %s\r\n", words["topic"], id))
}

func (r redis) subscribe(address, topic string) *link {
	l := connect(r, address)
	readAfter(l, []byte("0"))
	return l
}

func (redis) delivered(l *link, frame []byte) []byte {
	before := frame[:bytes.LastIndex(frame, []byte("\r\n*2\r\n$1\r\nv\r\n"))] // ends with the last entry's id
	readAfter(l, before[bytes.LastIndexByte(before, '\n')+1:])
	return frame
}

// Kafka: Produce v3 with acks=all. The consumer fetches with min_bytes=1, as Java's does.
package main

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"time"
)

type kafka struct{}

const apiProduce, apiFetch, apiVersions, apiInitProducerID = 0, 1, 18, 22

func (kafka) length(data []byte) int { return sizedLength(data) }

// Kafka's and RabbitMQ's frames begin with their size.
func sizedLength(data []byte) int {
	if len(data) < 4 {
		return 0
	}
	return 4 + int(be.Uint32(data))
}

func sized(frame []byte) []byte {
	be.PutUint32(frame, uint32(len(frame)-4))
	return frame
}

func appendText(out []byte, text string) []byte {
	return append(be.AppendUint16(out, uint16(len(text))), text...)
}

func kafkaHeader(out []byte, api, version byte) []byte {
	return appendText(append(out, 0, 0, 0, 0, 0, api, 0, version, 0, 0, 0, 0), "fleet")
}

// A list of one topic, with a list of its partition 0.
func appendPartition(out []byte, topic string) []byte {
	return append(appendText(be.AppendUint32(out, 1), topic), 0, 0, 0, 1, 0, 0, 0, 0)
}

// What a reply says of that partition, behind its error code.
func partitionOf(topics []byte) ([]byte, error) {
	return withoutError(topics[4+2+int(be.Uint16(topics[4:]))+8:])
}

func withoutError(data []byte) ([]byte, error) {
	if code := be.Uint16(data); code != 0 {
		return nil, fmt.Errorf("Kafka's error %d", code)
	}
	return data[2:], nil
}

func (kafka) open(d *device) {
	d.ask(sized(kafkaHeader(nil, apiVersions, 0)))
	if idempotent {
		insist(func() error {
			request := be.AppendUint32(append(kafkaHeader(nil, apiInitProducerID, 0), nobody[:2]...), 60_000)
			rest, refusal := withoutError(d.ask(sized(request))[12:])
			if refusal == nil {
				d.producer = int64(be.Uint64(rest))
			}
			return refusal
		})
	}
}

func (kafka) request(out []byte, d *device, value []byte) []byte {
	out = append(kafkaHeader(out, apiProduce, 3), nobody[:4]...) // no transaction, acks=-1
	out = appendPartition(be.AppendUint32(out, 30_000), d.topic)
	records, now := len(out), uint64(time.Now().UnixMilli())
	out = append(append(append(out, make([]byte, 16)...), nobody[:4]...), 2, 0, 0, 0, 0)
	covered := len(out)
	out = be.AppendUint64(be.AppendUint64(append(out, 0, 0, 0, 0, 0, 0), now), now)
	if idempotent {
		out = be.AppendUint32(append(be.AppendUint64(out, uint64(d.producer)), 0, 0), uint32(d.acked))
	} else {
		out = append(out, nobody[:14]...)
	}
	out = binary.AppendVarint(be.AppendUint32(out, 1), 7+valueSize)
	out = append(append(binary.AppendVarint(append(out, 0, 0, 0, 1), valueSize), value...), 0)
	be.PutUint32(out[covered-4:], crc32.Checksum(out[covered:], castagnoli))
	sized(out[records:])
	sized(out[records+12:])
	return sized(out)
}

func (kafka) reply(d *device, frame []byte) (bool, int64, error) {
	rest, refusal := partitionOf(frame[8:])
	if refusal != nil {
		return false, 0, refusal
	}
	return true, int64(be.Uint64(rest)), nil
}

var nextOffset uint64

func fetch(waitMs uint32) []byte {
	out := be.AppendUint32(be.AppendUint32(append(kafkaHeader(nil, apiFetch, 4), nobody[:4]...), waitMs), 1)
	out = appendPartition(append(be.AppendUint32(out, 50<<20), 0), words["topic"])
	return sized(be.AppendUint32(be.AppendUint64(out, nextOffset), 1<<20))
}

func (k kafka) subscribe(address, topic string) *link {
	l := connect(k, address)
	insist(func() error {
		_, refusal := partitionOf(l.ask(fetch(0))[12:])
		return refusal
	})
	l.write(fetch(500))
	return l
}

func (kafka) delivered(l *link, frame []byte) []byte {
	rest, refusal := partitionOf(frame[12:])
	check(refusal)
	batches, whole := rest[24:], 0 // behind two offsets, no aborted transactions, and the size
	for len(batches) >= whole+12 && len(batches) >= whole+8+sizedLength(batches[whole+8:]) {
		nextOffset = be.Uint64(batches[whole:]) + 1 // a batch has one record
		whole += 8 + sizedLength(batches[whole+8:])
	}
	l.write(fetch(500))
	return batches[:whole]
}

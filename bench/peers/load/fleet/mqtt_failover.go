// Devices that publish to an MQTT cluster while one of its nodes is killed.
//
//	fleet mqtt_failover servers=HOST:PORT,HOST:PORT,HOST:PORT devices=30
//
// Each device publishes with QoS 1 every 50 ms. If its connection ends or an answer takes a second, it tries the next
// address 100 ms later, and repeats its message. The program says "ready" when all devices publish, and is told of the
// kill by a line of input. Once all publish again, it collects the backlog of a persistent session that was away all
// the time. It prints the longest time between two PUBACKs of a device, and how many acknowledged messages are missing.
package main

import (
	"bufio"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	period, retryPause, answerTimeout = 50 * time.Millisecond, 100 * time.Millisecond, time.Second
	steadyCount                       = 10 // PUBACKs in a row on one connection, after which a device counts as publishing
)

// A roamer is a client that knows all addresses.
type roamer struct {
	name   string
	clean  bool
	turn   int
	socket net.Conn // nil while it is not connected
	in     *bufio.Scanner
}

func splitPackets(data []byte, _ bool) (int, []byte, error) {
	if size := (mqtt{}).length(data); size > 0 && size <= len(data) {
		return size, data[:size], nil
	}
	return 0, nil, nil
}

// Sends something, and returns the next packet; nil if none comes in time.
func (r *roamer) ask(data []byte, timeout time.Duration) []byte {
	r.socket.SetDeadline(time.Now().Add(timeout))
	if _, err := r.socket.Write(data); err != nil || !r.in.Scan() {
		return nil
	}
	return r.in.Bytes()
}

func (r *roamer) leave() {
	r.socket.Close()
	r.socket = nil
}

func (r *roamer) connect() error {
	addresses := strings.Split(words["servers"], ",")
	r.turn++
	socket, err := net.DialTimeout("tcp4", addresses[r.turn%len(addresses)], answerTimeout)
	if err != nil {
		return err
	}
	r.socket, r.in = socket, bufio.NewScanner(socket)
	r.in.Split(splitPackets)
	if !isAccepted(r.ask(connectPacket(r.name, r.clean), answerTimeout)) {
		r.leave()
		return errors.New("no CONNACK")
	}
	return nil
}

// Repeats a request, on new connections, until it gets a good answer. Returns whether the first attempt did.
func (r *roamer) request(data []byte, isGood func([]byte) bool) (atOnce bool) {
	for start, attempt := time.Now(), 0; time.Since(start) < 2*patience; attempt++ {
		if r.socket != nil || r.connect() == nil {
			if isGood(r.ask(data, answerTimeout)) {
				return attempt == 0
			}
			r.leave()
		}
		time.Sleep(retryPause)
	}
	fail("%s got no answer for %v", r.name, 2*patience)
	return false
}

type publisher struct {
	roamer
	device, acked int
	lastAck       time.Time
}

// Publishes the next message. Returns the time since the PUBACK before, and whether it took one attempt.
func (p *publisher) publish() (gap time.Duration, atOnce bool) {
	time.Sleep(period)
	message := appendPublish(nil, topicOf(p.device), p.device, p.acked)
	atOnce = p.request(message, func(answer []byte) bool { return isPuback(answer, p.acked) })
	gap, p.lastAck = time.Since(p.lastAck), time.Now()
	p.acked++
	return gap, atOnce
}

// Publishes until that goes smoothly. Returns the longest time between two PUBACKs.
func (p *publisher) settle() (longest time.Duration) {
	for inRow := 0; inRow < steadyCount; inRow++ {
		gap, atOnce := p.publish()
		if longest = max(longest, gap); !atOnce {
			inRow = 0
		}
	}
	return longest
}

// Reads the backlog until it has all acknowledged messages, or stays quiet. Returns how many it lacks.
func missingFrom(archive *roamer, publishers []publisher) (missing int) {
	for _, p := range publishers {
		missing += p.acked
	}
	topics, seen := deviceTopics(), map[[2]int]bool{}
	insist(archive.connect)
	for ack := []byte{}; missing > 0; {
		frame := archive.ask(ack, patience/3)
		if frame == nil {
			break
		}
		device, number, id := readPublish(frame, topics)
		if number >= publishers[device].acked {
			fail("message %d of device %d was never sent", number, device)
		}
		if key := [2]int{device, number}; !seen[key] {
			seen[key] = true
			missing--
		}
		ack = []byte{pubackByte, 2, id[0], id[1]}
	}
	return missing
}

func mqttFailover() {
	archive := roamer{name: "archive"}
	archive.request(subscribePacket(everything), isGranted)
	archive.leave()

	var killed atomic.Bool
	publishers := make([]publisher, number("devices"))
	steady, gaps := make(chan bool, len(publishers)), make(chan time.Duration)
	for device := range publishers {
		name := "device" + strconv.Itoa(device)
		publishers[device] = publisher{roamer: roamer{name: name, clean: true, turn: device}, device: device}
		go func(p *publisher) {
			p.settle()
			steady <- true
			var gap time.Duration
			for !killed.Load() {
				gap, _ = p.publish() // only the last can span the kill
			}
			gaps <- max(gap, p.settle())
		}(&publishers[device])
	}
	for range publishers {
		<-steady
	}
	fmt.Println("ready")
	bufio.NewScanner(os.Stdin).Scan()
	killed.Store(true)

	var gap time.Duration
	acked := 0
	for range publishers {
		gap = max(gap, <-gaps)
	}
	for _, p := range publishers {
		acked += p.acked
	}
	fmt.Printf(`{"gap_s": %f, "acked": %d, "missing": %d}`+"\n", gap.Seconds(), acked, missingFrom(&archive, publishers))
}

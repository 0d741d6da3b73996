// Devices and subscribers of any MQTT 3.1.1 server, all with QoS 1, in one thread.
//
//	fleet mqtt servers=HOST:PORT devices=200 subscribers=1 [persistent=1] [echo=1] [lockstep=1] [pause_ms=20]
//
// Each device has one message of 100 B on its way. It sends the next after the PUBACK, or with lockstep after the
// message has also reached all subscribers. With echo, each device subscribes to its own topic. Laps are as in main.go;
// a lap of 0 ms has one message of each device.
//
// A message that is changed, doubled, out of order or was never sent ends the program. So does a missing one in
// lockstep. Otherwise a lap waits at most a second for its deliveries, and says how many came.
package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"syscall"
	"time"
)

const (
	connackByte, publishByte, pubackByte, subackByte = 0x20, 0x32, 0x40, 0x90
	everything                                       = "plant/#"
	grace                                            = time.Second
)

var filler = bytes.Repeat([]byte("21.5"), (valueSize-8)/4)

type mqtt struct{}

func (mqtt) length(data []byte) int {
	if len(data) < 2 {
		return 0
	}
	size, width := binary.Uvarint(data[1:])
	if width <= 0 {
		return 0
	}
	return 1 + width + int(size)
}

func packet(first byte, body []byte) []byte {
	return append(binary.AppendUvarint([]byte{first}, uint64(len(body))), body...)
}

func connectPacket(name string, clean bool) []byte {
	const level, keepAlive = 4, 600
	var flags byte
	if clean {
		flags = 2
	}
	head := append(appendText(nil, "MQTT"), level, flags)
	return packet(0x10, appendText(be.AppendUint16(head, keepAlive), name))
}

func subscribePacket(filter string) []byte {
	return packet(0x82, append(appendText([]byte{0, 1}, filter), 1))
}

func isAccepted(frame []byte) bool {
	return len(frame) == 4 && frame[0] == connackByte && frame[3] == 0
}

func isGranted(frame []byte) bool { return bytes.Equal(frame, []byte{subackByte, 3, 0, 1, 1}) }

func topicOf(device int) string { return "plant/" + strconv.Itoa(device) }

func packetID(number int) uint16 { return uint16(number%65535 + 1) }

func isPuback(frame []byte, number int) bool {
	return len(frame) == 4 && frame[0] == pubackByte && be.Uint16(frame[2:]) == packetID(number)
}

// Appends a device's message. Its payload begins with the device's number and its own.
func appendPublish(out []byte, topic string, device, number int) []byte {
	out = binary.AppendUvarint(append(out, publishByte), uint64(2+len(topic)+2+valueSize))
	out = be.AppendUint16(appendText(out, topic), packetID(number))
	return append(be.AppendUint32(be.AppendUint32(out, uint32(device)), uint32(number)), filler...)
}

// Returns the numbers and the packet id of a delivery, which must be a device's message as it was sent.
func readPublish(frame []byte, topics []string) (device, number int, id []byte) {
	const dup = 8
	_, width := binary.Uvarint(frame[1:])
	body := frame[1+width:]
	if frame[0]&^dup != publishByte || len(body) < 4+valueSize {
		fail("instead of a message of QoS 1 came %q", frame)
	}
	payload := body[len(body)-valueSize:]
	topic, id := body[2:len(body)-valueSize-2], body[len(body)-valueSize-2:][:2]
	device, number = int(be.Uint32(payload)), int(be.Uint32(payload[4:]))
	if device >= len(topics) || string(topic) != topics[device] || !bytes.Equal(payload[8:], filler) {
		fail("a message was changed: %q", frame)
	}
	return device, number, id
}

// A client is a device, a subscriber, or with echo both.
type client struct {
	*link
	sent     int       // messages of this device
	sentAt   time.Time // of the last one
	unacked  bool
	awaited  int         // in lockstep: subscribers that lack the last message
	expected map[int]int // of a subscriber: the least number that may come next, by device
}

type plant struct {
	clients     []*client // the devices, and then the subscribers
	topics      []string  // by device
	copies      int       // deliveries of each message
	lockstep    bool
	pause       time.Duration
	poller      int
	out, buffer []byte

	// Of the current lap:
	end, lastAck           time.Time
	sent, acked, delivered int
	latencies              []time.Duration
}

func openMqtt(name string, clean bool) *link {
	l := connect(mqtt{}, words["servers"])
	if answer := l.ask(connectPacket(name, clean)); !isAccepted(answer) {
		fail("%s was refused: %q", name, answer)
	}
	return l
}

// Connects the client of this index. A subscriber's earlier session ends, with its backlog.
func (p *plant) join(index int) {
	name, filter, clean := "client"+strconv.Itoa(index), "", true
	if index >= len(p.topics) {
		filter, clean = everything, number("persistent") == 0
	} else if number("echo") == 1 {
		filter = p.topics[index]
	}
	if old := p.clients[index]; old != nil {
		old.socket.Close()
		openMqtt(name, true).socket.Close()
	}
	c := &client{link: openMqtt(name, clean), expected: map[int]int{}}
	if filter != "" {
		if answer := c.ask(subscribePacket(filter)); !isGranted(answer) {
			fail("%s did not get its subscription: %q", name, answer)
		}
	}
	p.clients[index] = c
	wanted := syscall.EpollEvent{Events: syscall.EPOLLIN, Fd: int32(index)}
	check(syscall.EpollCtl(p.poller, syscall.EPOLL_CTL_ADD, c.fd, &wanted))
}

func (p *plant) joinAll(first int) {
	const atOnce = 16 // more would overflow a server's backlog
	turns := make(chan bool, atOnce)
	for index := first; index < len(p.clients); index++ {
		turns <- true
		go func(index int) {
			p.join(index)
			<-turns
		}(index)
	}
	for n := 0; n < atOnce; n++ {
		turns <- true
	}
}

func (p *plant) send(device int) {
	d := p.clients[device]
	p.out = appendPublish(p.out[:0], p.topics[device], device, d.sent)
	d.sent++
	p.sent++
	d.unacked, d.sentAt = true, time.Now()
	if p.lockstep {
		d.awaited = p.copies
	}
	d.write(p.out)
}

func (p *plant) sendIfDue(device int) {
	if d := p.clients[device]; !d.unacked && d.awaited == 0 && time.Now().Before(p.end) {
		time.Sleep(p.pause) // it stops all devices, so it suits a single one
		p.send(device)
	}
}

func (p *plant) takePuback(device int, frame []byte) {
	d := p.clients[device]
	if !d.unacked || !isPuback(frame, d.sent-1) {
		fail("device %d got %q after its message %d", device, frame, d.sent-1)
	}
	d.unacked = false
	p.acked++
	p.lastAck = time.Now()
	p.sendIfDue(device)
}

func (p *plant) takeDelivery(subscriber *client, device, number int) {
	d := p.clients[device]
	if number < subscriber.expected[device] || number >= d.sent {
		fail("message %d of device %d is doubled, out of order or was never sent", number, device)
	}
	subscriber.expected[device] = number + 1
	p.delivered++
	if !p.lockstep {
		return
	}
	if d.awaited--; d.awaited == 0 {
		p.latencies = append(p.latencies, time.Since(d.sentAt))
	}
}

// Handles what has come on a connection. Deliveries that came together are acknowledged in one write.
func (p *plant) serve(index int) {
	c := p.clients[index]
	acks, devices := make([]byte, 0, 256), make([]int, 0, 64)
	c.fill(p.buffer)
	for frame := c.take(); frame != nil; frame = c.take() {
		if frame[0] == pubackByte {
			p.takePuback(index, frame)
			continue
		}
		device, number, id := readPublish(frame, p.topics)
		p.takeDelivery(c, device, number)
		acks, devices = append(acks, pubackByte, 2, id[0], id[1]), append(devices, device)
	}
	if len(acks) > 0 {
		c.write(acks)
	}
	for _, device := range devices {
		p.sendIfDue(device)
	}
}

func (p *plant) isWhole() bool { return p.delivered == p.sent*p.copies }

func (p *plant) lap(length time.Duration) {
	events, cpu, start := make([]syscall.EpollEvent, 256), cpuTime(), time.Now()
	p.end, p.sent, p.acked, p.delivered, p.latencies = start.Add(length), 0, 0, 0, nil
	for device := range p.topics {
		p.send(device)
	}
	for p.acked < p.sent || !p.isWhole() && (p.lockstep || time.Since(p.lastAck) < min(grace, length)) {
		if time.Since(p.end) > patience {
			fail("of %d messages %d were acknowledged; %d of %d deliveries came", p.sent, p.acked, p.delivered, p.sent*p.copies)
		}
		count, _ := syscall.EpollWait(p.poller, events, 20)
		for _, event := range events[:max(count, 0)] {
			p.serve(int(event.Fd))
		}
	}
	fmt.Printf(`{"acked": %d, "acked_s": %f, "delivered": %d, "seconds": %f, "cpu_s": %f`,
		p.acked, p.lastAck.Sub(start).Seconds(), p.delivered, time.Since(start).Seconds(), cpuTime()-cpu)
	if slices.Sort(p.latencies); len(p.latencies) > 0 {
		fmt.Printf(`, "p50": %f`, p.latencies[len(p.latencies)/2].Seconds()*1000)
	}
	fmt.Println("}")
}

func deviceTopics() (topics []string) {
	for device := 0; device < number("devices"); device++ {
		topics = append(topics, topicOf(device))
	}
	return topics
}

func mqttLaps() {
	poller, err := syscall.EpollCreate1(0)
	check(err)
	p := plant{
		clients:  make([]*client, number("devices")+number("subscribers")),
		topics:   deviceTopics(),
		copies:   number("subscribers") + number("echo"),
		lockstep: number("lockstep") == 1,
		pause:    time.Duration(number("pause_ms")) * time.Millisecond,
		poller:   poller,
		buffer:   make([]byte, 1<<18),
	}
	p.joinAll(0)
	runtime.LockOSThread()
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		milliseconds, err := strconv.Atoi(lines.Text())
		check(err)
		if !p.isWhole() { // or the last lap's backlog would slow this lap down, and count in it
			p.joinAll(len(p.topics))
		}
		p.lap(time.Duration(milliseconds) * time.Millisecond)
	}
}

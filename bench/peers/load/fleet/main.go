// A fleet of devices: each has a connection, sends one record of 100 B, and waits for its acknowledgement.
//
//	fleet fleet wire=zbroker servers=HOST:PORT topic=NAME devices=200 [topics=200] [idempotent=1] [live=1] [rate=5000]
//
// One thread speaks each server's protocol itself, so a record costs it one write and one read whatever the system.
// It says "ready", and then runs a lap for each line of input, which gives the lap's milliseconds. A lap ends when all
// its records are acknowledged, and read if there is a live consumer. Its figures are one line of JSON.
//
// mqtt.go and mqtt_failover.go have the actions for MQTT servers.
package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

const (
	valueSize = 100
	patience  = 30 * time.Second
	noOffset  = -1
)

var (
	be, le = binary.BigEndian, binary.LittleEndian
	// A value begins with this mark, its device's number and its own. So it is found in any system's frames.
	mark       = []byte("<device>")
	words      = map[string]string{}
	idempotent bool
)

type framing interface {
	// Length of the first frame, if there are bytes enough to tell; otherwise 0.
	length(data []byte) int
}

// A wire is a system's protocol.
type wire interface {
	framing
	// Sets up a connection for producing.
	open(d *device)
	// Appends the request for the device's next record.
	request(out []byte, d *device, value []byte) []byte
	// Whether a frame acknowledges the record, and at which offset. An error is the server's refusal.
	reply(d *device, frame []byte) (acked bool, offset int64, refusal error)
	// Connects a consumer of the topic.
	subscribe(address, topic string) *link
	// Asks for more, if the system needs that, and returns the part of a frame that has records.
	delivered(l *link, frame []byte) []byte
}

type link struct {
	frames framing
	fd     int
	socket *os.File // closes fd when it is collected
	unread []byte
}

type device struct {
	*link
	wire     wire
	number   int
	topic    string
	offsets  *offsets
	producer int64   // its id, if the server gives one
	acked    int64   // also the number of the record on its way
	read     int64   // the last record that the live consumer got
	due      []int64 // at a fixed rate: when the records that are not yet acknowledged were due
}

// The offsets at which a topic's records were acknowledged.
type offsets struct {
	sync.Mutex
	count, sum, first, last int64
}

func (o *offsets) add(offset int64) {
	if offset == noOffset {
		return
	}
	if o.count == 0 || offset < o.first {
		o.first = offset
	}
	o.count, o.sum, o.last = o.count+1, o.sum+offset, max(o.last, offset)
}

func (o *offsets) check(topic string) {
	if o.count > 0 && (o.last-o.first+1 != o.count || 2*o.sum != (o.first+o.last)*o.count) {
		fail("%s: %d records did not get one each of the offsets %d to %d", topic, o.count, o.first, o.last)
	}
}

func fail(format string, values ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", values...)
	os.Exit(1)
}

func check(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func number(name string) int {
	found, _ := strconv.Atoi(words[name])
	return found
}

func connect(frames framing, address string) *link {
	connection, err := net.DialTimeout("tcp4", address, patience)
	check(err)
	socket, err := connection.(*net.TCPConn).File()
	check(err)
	connection.Close()
	fd, timeout := int(socket.Fd()), syscall.NsecToTimeval(int64(patience))
	check(syscall.SetNonblock(fd, false))
	check(syscall.SetsockoptTimeval(fd, syscall.SOL_SOCKET, syscall.SO_RCVTIMEO, &timeout))
	return &link{frames: frames, fd: fd, socket: socket}
}

func (l *link) write(data []byte) {
	if sent, err := syscall.Write(l.fd, data); sent != len(data) {
		fail("wrote %d of %d bytes: %v", sent, len(data), err)
	}
}

func (l *link) fill(buffer []byte) {
	count, err := syscall.Read(l.fd, buffer)
	if count <= 0 && err != syscall.EINTR {
		fail("the server closed a connection or is silent: %v, after %q", err, l.unread)
	}
	l.unread = append(l.unread, buffer[:max(count, 0)]...)
}

// The next frame; nil if it is not all here.
func (l *link) take() []byte {
	size := l.frames.length(l.unread)
	if size == 0 || size > len(l.unread) {
		return nil
	}
	frame := l.unread[:size]
	if size == len(l.unread) {
		l.unread = l.unread[:0]
	} else {
		l.unread = l.unread[size:]
	}
	return frame
}

// Sends something, and waits for the next frame.
func (l *link) ask(data []byte) []byte {
	if data != nil {
		l.write(data)
	}
	for buffer := make([]byte, 4096); ; l.fill(buffer) {
		if frame := l.take(); frame != nil {
			return frame
		}
	}
}

func (d *device) request(out, value []byte) []byte {
	copy(value, mark)
	be.PutUint32(value[len(mark):], uint32(d.number))
	be.PutUint32(value[len(mark)+4:], uint32(d.acked))
	return d.wire.request(out[:0], d, value)
}

// Repeats a step while it is refused: a server may not yet serve a topic that it has announced.
func insist(step func() error) {
	for start := time.Now(); ; time.Sleep(20 * time.Millisecond) {
		if refusal := step(); refusal == nil {
			return
		} else if time.Since(start) > patience {
			fail("refused: %v", refusal)
		}
	}
}

// Connects, and writes a first record, which is not measured.
func (d *device) start(w wire, address string) {
	d.link, d.wire = connect(w, address), w
	w.open(d)
	insist(func() error {
		for frame := d.ask(d.request(nil, make([]byte, valueSize))); ; frame = d.ask(nil) {
			if acked, offset, refusal := w.reply(d, frame); refusal != nil {
				return refusal
			} else if acked {
				d.offsets.Lock()
				defer d.offsets.Unlock()
				d.offsets.add(offset)
				d.acked++
				return nil
			}
		}
	})
}

type fleet struct {
	wire               wire
	devices            []*device
	consumer           *link
	poller, timer      int
	rate               int64
	out, value, buffer []byte
	acked, read        int64
}

const consumerEvent, timerEvent = -1, -2

func (f *fleet) watch(fd, event int) {
	wanted := syscall.EpollEvent{Events: syscall.EPOLLIN, Fd: int32(event)}
	check(syscall.EpollCtl(f.poller, syscall.EPOLL_CTL_ADD, fd, &wanted))
}

func (f *fleet) tickEvery(nanoseconds int64) {
	period := syscall.NsecToTimespec(nanoseconds)
	setting := [2]syscall.Timespec{period, period}
	syscall.Syscall6(syscall.SYS_TIMERFD_SETTIME, uintptr(f.timer), 0, uintptr(unsafe.Pointer(&setting)), 0, 0, 0)
}

func (f *fleet) send(d *device) {
	f.out = d.request(f.out, f.value)
	d.write(f.out)
}

// Checks that each device's records come once and in order.
func (f *fleet) consume() {
	f.consumer.fill(f.buffer)
	for frame := f.consumer.take(); frame != nil; frame = f.consumer.take() {
		records := f.wire.delivered(f.consumer, frame)
		for at := bytes.Index(records, mark); at >= 0; at = bytes.Index(records, mark) {
			d, got := f.devices[be.Uint32(records[at+len(mark):])], int64(be.Uint32(records[at+len(mark)+4:]))
			if got > 0 {
				if d.read++; got != d.read {
					fail("instead of record %d of device %d came %d", d.read, d.number, got)
				}
				f.read++
			}
			records = records[at+valueSize:]
		}
	}
}

func (f *fleet) lap(length time.Duration) {
	var latencies []int64
	var sent int64
	events, before, cpu, start := make([]syscall.EpollEvent, 256), f.acked, cpuTime(), time.Now()
	planned := f.rate * int64(length) / 1e9
	if f.rate > 0 {
		f.tickEvery(1e9 / f.rate)
	} else {
		for _, d := range f.devices {
			f.send(d)
			sent++
		}
	}
	for sent < planned || f.acked-before < sent || f.consumer != nil && f.read < f.acked {
		count, _ := syscall.EpollWait(f.poller, events, 1000)
		now := time.Since(start)
		if now > length+patience {
			fail("of %d records %d were acknowledged; %d were read in all laps", sent, f.acked-before, f.read)
		}
		for _, event := range events[:max(count, 0)] {
			switch event.Fd {
			case consumerEvent:
				f.consume()
			case timerEvent:
				syscall.Read(f.timer, f.buffer[:8])
				for ; sent < min(planned, int64(now)*f.rate/1e9); sent++ {
					d := f.devices[sent%int64(len(f.devices))]
					if d.due = append(d.due, (sent+1)*1e9/f.rate); len(d.due) == 1 {
						f.send(d)
					}
				}
			default:
				d := f.devices[event.Fd]
				if !f.takeAcknowledgement(d) {
					continue
				}
				if f.rate > 0 {
					latencies = append(latencies, int64(time.Since(start))-d.due[0])
					if d.due = d.due[1:]; len(d.due) > 0 {
						f.send(d)
					}
				} else if now < length {
					f.send(d)
					sent++
				}
			}
		}
	}
	f.tickEvery(0)
	fmt.Printf(`{"records": %d, "seconds": %f, "cpu_s": %f`, sent, time.Since(start).Seconds(), cpuTime()-cpu)
	for _, d := range f.devices {
		d.offsets.check(d.topic)
	}
	if slices.Sort(latencies); len(latencies) > 0 {
		at := func(percent int) float64 { return float64(latencies[len(latencies)*percent/100]) / 1e6 }
		fmt.Printf(`, "p50": %f, "p99": %f`, at(50), at(99))
	}
	fmt.Println("}")
}

func (f *fleet) takeAcknowledgement(d *device) (found bool) {
	d.fill(f.buffer)
	for frame := d.take(); frame != nil; frame = d.take() {
		acked, offset, refusal := d.wire.reply(d, frame)
		check(refusal)
		if acked {
			d.offsets.add(offset)
			d.acked++
			f.acked++
			found = true
		}
	}
	return found
}

func cpuTime() float64 {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9
}

// Connects the devices, a few at a time: more would overflow a server's backlog.
func connectDevices(w wire, leaders []string) (devices []*device) {
	var started sync.WaitGroup
	turns, topics := make(chan bool, 16), map[string]*offsets{}
	for n := 0; n < number("devices"); n++ {
		d := &device{number: n, topic: words["topic"]}
		if count := number("topics"); count > 1 {
			d.topic = fmt.Sprintf("%s-%d", d.topic, n%count)
		}
		if topics[d.topic] == nil {
			topics[d.topic] = &offsets{}
		}
		d.offsets, devices = topics[d.topic], append(devices, d)
		address := leaders[n%len(leaders)]
		started.Add(1)
		turns <- true
		go func() {
			d.start(w, address)
			<-turns
			started.Done()
		}()
	}
	started.Wait()
	return devices
}

func main() {
	for _, word := range os.Args[1:] {
		name, value, _ := strings.Cut(word, "=")
		words[name] = value
	}
	switch os.Args[1] {
	case "mqtt":
		mqttLaps()
	case "mqtt_failover":
		mqttFailover()
	default:
		fleetLaps()
	}
}

func fleetLaps() {
	idempotent = number("idempotent") == 1
	wires := map[string]wire{"zbroker": zbroker{}, "kafka": kafka{}, "nats": nats{}, "rabbitmq": rabbitmq{}, "redis": redis{}}
	w := wires[words["wire"]]
	leaders := strings.Split(words["servers"], ",") // one address for each topic, or one for all
	poller, err := syscall.EpollCreate1(0)
	check(err)
	const clockMonotonic = 1
	timer, _, _ := syscall.Syscall(syscall.SYS_TIMERFD_CREATE, clockMonotonic, syscall.O_NONBLOCK, 0)
	f := fleet{wire: w, poller: poller, timer: int(timer), rate: int64(number("rate")), buffer: make([]byte, 1<<18)}
	f.value = bytes.Repeat([]byte("21.5 "), valueSize/5)
	f.watch(f.timer, timerEvent)
	if number("live") == 1 {
		f.consumer = w.subscribe(leaders[0], words["topic"])
		f.watch(f.consumer.fd, consumerEvent)
	}
	f.devices = connectDevices(w, leaders)
	for _, d := range f.devices {
		f.watch(d.fd, d.number)
	}
	runtime.LockOSThread()
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		milliseconds, err := strconv.Atoi(lines.Text())
		check(err)
		f.lap(time.Duration(milliseconds) * time.Millisecond)
	}
}

// A client of the plain port, which changes to another node by itself. See docs/guides/plain.md.
//
//	go build client.go
//
// SERVERS is HOST:PORT[,HOST:PORT...]. zmq4 has no CURVE. If the cluster has keys, connect to
// `zbroker plain --key FILE` on this machine.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/go-zeromq/zmq4"
)

const usage = `usage: client write SERVERS TOPIC              writes lines of "KEY VALUE" exactly once
       client read SERVERS TOPIC [OPTION...]   prints records in that form
       client recent SERVERS TOPIC             prints the last ten minutes
       client add SERVERS TABLE KEY NUMBER     adds to a setting
       client work SERVERS TOPIC queue=NAME    prints jobs, and rejects the empty ones`

type node struct {
	server    string
	socket    zmq4.Socket
	createdAt time.Time
}

type client struct{ nodes []node }

func newClient(servers string) *client {
	c := &client{}
	for _, server := range strings.Split(servers, ",") {
		c.nodes = append(c.nodes, connect(server))
	}
	return c
}

// connect returns a node whose socket connects in the background. Until then, sending fails.
func connect(server string) node {
	socket := zmq4.NewReq(context.Background(), zmq4.WithDialerMaxRetries(-1))
	go socket.Dial("tcp://" + server)
	return node{server, socket, time.Now()}
}

// exchange waits for a reply, a hang-up, or 3 s. It uses a goroutine because zmq4's REQ socket has no timeouts.
func exchange(socket zmq4.Socket, request []string) (reply []string, isSent bool) {
	replies := make(chan zmq4.Msg, 1)
	go func() {
		defer close(replies)
		if socket.SendMulti(zmq4.NewMsgFromString(request)) == nil {
			message, err := socket.Recv()
			if err != nil {
				message.Frames = nil // it may be a part of the reply
			}
			replies <- message
		}
	}()
	select {
	case message, isSent := <-replies:
		for _, frame := range message.Frames {
			reply = append(reply, string(frame))
		}
		return reply, isSent
	case <-time.After(3 * time.Second):
		return nil, true
	}
}

// ask repeats a request until a node answers. It returns the token, and the results.
func (c *client) ask(request ...string) (string, []string) {
	for ; ; c.nodes = append(c.nodes[1:], c.nodes[0]) {
		node := &c.nodes[0]
		reply, isSent := exchange(node.socket, request)
		switch {
		case reply == nil && (isSent || time.Since(node.createdAt) > 3*time.Second):
			log.Println(node.server, "does not answer")
			node.socket.Close()
			*node = connect(node.server)
		case reply == nil: // still connecting
		case reply[0] == "ok" && len(reply) == 1:
			return "", nil
		case reply[0] == "ok":
			return reply[1], reply[2:]
		case reply[0] == "error":
			log.Fatal(reply[2])
		case reply[0] == "warning":
			log.Println(node.server, reply[3])
			return reply[1], nil
		default:
			log.Println(node.server, reply[2])
		}
		if reply != nil || !isSent {
			time.Sleep(100 * time.Millisecond)
		}
	}
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func writeLines(c *client, topic string) {
	ticket, _ := c.ask("ticket", topic)
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, math.MaxInt)
	for lines.Scan() {
		key, value, _ := strings.Cut(lines.Text(), " ")
		ticket, _ = c.ask("produce", ticket, key, value)
	}
	must(0, lines.Err())
}

func printRecords(c *client, consume ...string) {
	for cursor, records := c.ask(consume...); cursor != ""; {
		cursor, records = c.ask("fetch", cursor) // commits the previous records
		for i := 0; i < len(records); i += 3 {
			must(fmt.Println(records[i+1], records[i+2]))
		}
	}
}

func add(c *client, table, key string, number int) {
	var sum int
	for ticket, stored := c.ask("ticket", table); len(stored) == 0; {
		revision, value := c.ask("get", table, key)
		if sum = number; len(value) > 0 {
			sum += must(strconv.Atoi(value[0]))
		}
		ticket, stored = c.ask("put", ticket, key, revision, strconv.Itoa(sum)) // stores only if the key is unchanged
	}
	fmt.Println(sum)
}

func work(c *client, consume ...string) {
	for cursor, job := c.ask(consume...); cursor != ""; {
		if cursor, job = c.ask("fetch", cursor); len(job) > 0 { // finishes the previous job
			must(fmt.Println(job[1], job[2]))
			if job[2] == "" {
				cursor, _ = c.ask("reject", cursor, "error=the job is empty")
			}
		}
	}
}

func main() {
	log.SetFlags(0)
	if len(os.Args) < 4 {
		log.Fatal(usage)
	}
	mode, c, topic := os.Args[1], newClient(os.Args[2]), os.Args[3]
	consume := append([]string{"consume"}, os.Args[3:]...)
	switch {
	case mode == "write":
		writeLines(c, topic)
	case mode == "read":
		printRecords(c, consume...)
	case mode == "recent":
		printRecords(c, "consume", topic, "from=-10m", "until=latest")
	case mode == "add" && len(os.Args) == 6:
		add(c, topic, os.Args[4], must(strconv.Atoi(os.Args[5])))
	case mode == "work" && len(os.Args) > 4:
		work(c, consume...)
	default:
		log.Fatal(usage)
	}
}

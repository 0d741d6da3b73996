// Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//
//	go build client.go
//	./client write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
//
// zmq4 has no CURVE. If the cluster has keys, connect to `zbroker plain --key FILE` on this machine.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math"
	"os"
	"strings"
	"time"

	"github.com/go-zeromq/zmq4"
)

type client struct {
	servers []string
	socket  zmq4.Socket
}

// ask repeats a request until a node answers. It returns the ticket or cursor, and the results.
func (c *client) ask(request ...string) (string, [][]byte) {
	for {
		reason := "no answer"
		if reply := c.exchange(request); len(reply) > 1 {
			switch string(reply[0]) {
			case "ok":
				return string(reply[1]), reply[2:]
			case "warning":
				log.Printf("%s", reply[3])
				return string(reply[1]), nil
			case "error":
				log.Fatalf("%s", reply[2])
			}
			reason = string(reply[2])
		}
		log.Printf("%s: %s; trying again", c.servers[0], reason)
		c.socket.Close()
		c.socket = nil
		c.servers = append(c.servers[1:], c.servers[0])
		time.Sleep(100 * time.Millisecond)
	}
}

// exchange returns the first server's reply, or nil. It uses a goroutine because zmq4's handshake has no timeout.
func (c *client) exchange(request []string) [][]byte {
	connected := c.socket != nil
	if !connected {
		c.socket = zmq4.NewReq(context.Background(), zmq4.WithDialerMaxRetries(0))
	}
	replies := make(chan [][]byte, 1)
	go func(socket zmq4.Socket, server string) {
		defer close(replies)
		if !connected && socket.Dial("tcp://"+server) != nil {
			return
		}
		if socket.SendMulti(zmq4.NewMsgFromString(request)) != nil {
			return
		}
		if reply, err := socket.Recv(); err == nil {
			replies <- reply.Frames
		}
	}(c.socket, c.servers[0])
	select {
	case reply := <-replies:
		return reply
	case <-time.After(3 * time.Second):
		return nil
	}
}

func main() {
	if len(os.Args) < 4 || (os.Args[1] != "write" && os.Args[1] != "read") {
		log.Fatal("usage: client write|read SERVERS TOPIC [OPTION...]")
	}
	c := client{servers: strings.Split(os.Args[2], ",")}
	if os.Args[1] == "write" {
		ticket, _ := c.ask("ticket", os.Args[3])
		lines := bufio.NewScanner(os.Stdin)
		lines.Buffer(nil, math.MaxInt)
		for lines.Scan() {
			key, value, _ := strings.Cut(lines.Text(), " ")
			ticket, _ = c.ask("produce", ticket, key, value)
		}
		if err := lines.Err(); err != nil {
			log.Fatal(err)
		}
		return
	}
	cursor, records := c.ask(append([]string{"consume"}, os.Args[3:]...)...)
	for {
		cursor, records = c.ask("fetch", cursor) // commits the previous records
		for i := 0; i < len(records); i += 3 {
			if _, err := fmt.Printf("%s %s\n", records[i+1], records[i+2]); err != nil {
				log.Fatal(err)
			}
		}
	}
}

// BOOTSTRAP TOPIC: like numbers_in_python.py.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	client, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.DefaultProduceTopic(os.Args[2]))
	if err != nil {
		panic(err)
	}
	var closed atomic.Bool
	go func() { io.ReadAll(os.Stdin); closed.Store(true) }()
	for number := 0; !closed.Load(); number++ {
		client.Produce(context.Background(), kgo.StringRecord(fmt.Sprint(number)), func(sent *kgo.Record, err error) {
			if err != nil {
				panic(err)
			}
			fmt.Println(string(sent.Value), sent.Offset)
		})
		time.Sleep(10 * time.Millisecond)
	}
	client.Flush(context.Background())
}

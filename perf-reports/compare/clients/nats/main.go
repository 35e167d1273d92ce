// A load generator for NATS JetStream. It prints its results as one line of JSON, and is built with ../common.go.
//
// Usage: natsload URL produce|consume|latency STREAM RECORDS SIZE ARGUMENT
//
//   - produce publishes asynchronously with ARGUMENT messages in flight, and measures the time to each acknowledgement.
//   - consume reads RECORDS messages in batches of ARGUMENT.
//   - latency publishes ARGUMENT messages per second, and measures from each intended send time until delivery.
package main

import (
	"encoding/binary"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
)

const subjects = 6

type pending struct {
	future nats.PubAckFuture
	sent   time.Time
}

func produce(stream nats.JetStreamContext, name string, records, size, inFlight int) {
	body := payload(size)
	latencies := make([]float64, 0, records)
	waiting, done := make(chan pending, inFlight), make(chan bool)
	started := time.Now()
	go func() {
		for publish := range waiting {
			select {
			case <-publish.future.Ok():
			case err := <-publish.future.Err():
				must(err)
			}
			latencies = append(latencies, float64(time.Since(publish.sent).Nanoseconds())/1e6)
		}
		close(done)
	}()
	for i := range records {
		sent := time.Now()
		future, err := stream.PublishAsync(name+"."+strconv.Itoa(i%subjects), body, nats.StallWait(time.Minute))
		must(err)
		waiting <- pending{future, sent}
	}
	close(waiting)
	<-done
	report(records, records*size, time.Since(started), latencies)
}

func consume(stream nats.JetStreamContext, name string, records, batch int) {
	started := time.Now()
	subscription, err := stream.PullSubscribe(name+".*", "", nats.DeliverAll(), nats.AckNone())
	must(err)
	received, bytes := 0, 0
	for received < records {
		messages, err := subscription.Fetch(min(batch, records-received), nats.MaxWait(10*time.Second))
		must(err)
		received += len(messages)
		for _, message := range messages {
			bytes += len(message.Data)
		}
	}
	report(received, bytes, time.Since(started), nil)
}

func latency(stream nats.JetStreamContext, name string, records, size, rate int) {
	latencies := make([]float64, 0, records)
	done := make(chan bool)
	_, err := stream.Subscribe(name+".*", func(message *nats.Msg) {
		due := int64(binary.LittleEndian.Uint64(message.Data))
		latencies = append(latencies, float64(time.Now().UnixNano()-due)/1e6)
		if len(latencies) == records {
			close(done)
		}
	}, nats.DeliverNew(), nats.OrderedConsumer())
	must(err)
	body := payload(size)
	started := time.Now()
	for i := range records {
		due := started.Add(time.Duration(float64(i) * 1e9 / float64(rate)))
		sleepUntil(due)
		record := append([]byte(nil), body...)
		binary.LittleEndian.PutUint64(record, uint64(due.UnixNano()))
		_, err := stream.PublishAsync(name+"."+strconv.Itoa(i%subjects), record, nats.StallWait(time.Minute))
		must(err)
	}
	select {
	case <-done:
	case <-time.After(time.Minute):
		must(fmt.Errorf("%d of %d records arrived", len(latencies), records))
	}
	report(records, records*size, time.Since(started), latencies)
}

func main() {
	if len(os.Args) != 7 {
		must(fmt.Errorf("usage: natsload URL produce|consume|latency STREAM RECORDS SIZE ARGUMENT"))
	}
	name, records, size, argument := os.Args[3], parseInt(os.Args[4]), parseInt(os.Args[5]), parseInt(os.Args[6])
	connection, err := nats.Connect(os.Args[1])
	must(err)
	stream, err := connection.JetStream(nats.PublishAsyncMaxPending(max(argument, 1)), nats.MaxWait(30*time.Second))
	must(err)
	if _, err := stream.StreamInfo(name); err != nil {
		_, err = stream.AddStream(&nats.StreamConfig{Name: name, Subjects: []string{name + ".*"}, Storage: nats.FileStorage})
		must(err)
	}
	switch os.Args[2] {
	case "produce":
		produce(stream, name, records, size, argument)
	case "consume":
		consume(stream, name, records, argument)
	case "latency":
		latency(stream, name, records, size, argument)
	default:
		must(fmt.Errorf("unknown mode: %s", os.Args[2]))
	}
}

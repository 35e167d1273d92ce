// A load generator for AMQP 0-9-1 brokers. It prints its results as one line of JSON, and is built with ../common.go.
//
// Usage: amqpload URL produce|consume|latency QUEUE RECORDS SIZE ARGUMENT
//
//   - produce publishes with ARGUMENT unconfirmed messages, and measures the time to each confirm.
//   - consume reads RECORDS messages, and acknowledges ARGUMENT at a time.
//   - latency publishes ARGUMENT messages per second, and measures from each intended send time until delivery.
//
// The queue must exist. All messages are persistent and confirmed.
package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const prefetch, latencyInFlight, latencyAckBatch = 500, 1000, 100

func connect(url string) *amqp.Channel {
	connection, err := amqp.Dial(url)
	must(err)
	channel, err := connection.Channel()
	must(err)
	return channel
}

// publisher returns a function that publishes a message, and a channel that gets the latencies of all confirms.
func publisher(url, queue string, records, inFlight int) (func([]byte), chan []float64) {
	channel := connect(url)
	must(channel.Confirm(false))
	confirms := channel.NotifyPublish(make(chan amqp.Confirmation, inFlight))
	sent, done := make(chan time.Time, inFlight), make(chan []float64, 1)
	go func() {
		latencies := make([]float64, 0, records)
		for range records {
			if !(<-confirms).Ack {
				must(errors.New("the broker did not confirm a message"))
			}
			latencies = append(latencies, time.Since(<-sent).Seconds()*1e3)
		}
		done <- latencies
	}()
	return func(body []byte) {
		sent <- time.Now()
		must(channel.Publish("", queue, false, false, amqp.Publishing{DeliveryMode: amqp.Persistent, Body: body}))
	}, done
}

// consumer passes each message to handle, and closes the returned channel after the last one.
func consumer(url, queue string, records, ackBatch int, handle func([]byte)) chan bool {
	channel, done := connect(url), make(chan bool)
	must(channel.Qos(prefetch, 0, false))
	deliveries, err := channel.Consume(queue, "", false, false, false, false, nil)
	must(err)
	go func() {
		for count := 1; count <= records; count++ {
			delivery, open := <-deliveries
			if !open {
				must(fmt.Errorf("%d of %d messages arrived", count-1, records))
			}
			handle(delivery.Body)
			if count%ackBatch == 0 || count == records {
				must(delivery.Ack(true))
			}
		}
		// Closing waits until the broker has the last acknowledgement.
		must(channel.Close())
		close(done)
	}()
	return done
}

func produce(url, queue string, records, size, inFlight int) {
	publish, confirmed := publisher(url, queue, records, inFlight)
	body, started := payload(size), time.Now()
	for range records {
		publish(body)
	}
	latencies := <-confirmed
	report(records, records*size, time.Since(started), latencies)
}

func consume(url, queue string, records, ackBatch int) {
	bytes, started := 0, time.Now()
	<-consumer(url, queue, records, ackBatch, func(body []byte) { bytes += len(body) })
	report(records, bytes, time.Since(started), nil)
}

func latency(url, queue string, records, size, rate int) {
	latencies := make([]float64, 0, records)
	received := consumer(url, queue, records, latencyAckBatch, func(body []byte) {
		due := int64(binary.LittleEndian.Uint64(body))
		latencies = append(latencies, float64(time.Now().UnixNano()-due)/1e6)
	})
	publish, confirmed := publisher(url, queue, records, latencyInFlight)
	body, started := payload(size), time.Now()
	for i := range records {
		due := started.Add(time.Duration(float64(i) * 1e9 / float64(rate)))
		sleepUntil(due)
		binary.LittleEndian.PutUint64(body, uint64(due.UnixNano()))
		publish(body)
	}
	<-confirmed
	<-received
	report(records, records*size, time.Since(started), latencies)
}

func main() {
	if len(os.Args) != 7 {
		must(errors.New("usage: amqpload URL produce|consume|latency QUEUE RECORDS SIZE ARGUMENT"))
	}
	url, queue := os.Args[1], os.Args[3]
	records, size, argument := parseInt(os.Args[4]), parseInt(os.Args[5]), parseInt(os.Args[6])
	switch os.Args[2] {
	case "produce":
		produce(url, queue, records, size, argument)
	case "consume":
		consume(url, queue, records, argument)
	case "latency":
		latency(url, queue, records, size, argument)
	default:
		must(fmt.Errorf("unknown mode: %s", os.Args[2]))
	}
}

// The drivers for the Go clients. The first argument names the client. See ../../suite.py for the interface.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"
)

const (
	user           = "suite"
	password       = "secret"
	fetchMaxWait   = 500 * time.Millisecond
	commitInterval = time.Second
)

var (
	bootstrap     = os.Getenv("BOOTSTRAP")
	clientID      = os.Getenv("CLIENT_ID")
	rack          = os.Getenv("RACK")
	readCommitted = os.Getenv("ISOLATION") == "read_committed"
	isSecure      = os.Getenv("CA_FILE") != ""
)

// sender produces one record with an x-delay header, and waits for the result.
type sender func(key, delay []byte) error

type driver struct {
	consume  func(ctx context.Context, topics []string)
	producer func(topic string) sender
}

func main() {
	if isSecure {
		must(os.Setenv("SSL_CERT_FILE", os.Getenv("CA_FILE")))
	}
	client := map[string]driver{
		"franz-go": {franzConsume, franzProducer},
		"kafka-go": {kafkaGoConsume, kafkaGoProducer},
		"sarama":   {saramaConsume, saramaProducer},
	}[os.Args[1]]
	if os.Args[2] == "consume" {
		ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
		defer stop()
		client.consume(ctx, os.Args[3:])
		return
	}
	send := client.producer(os.Args[3])
	for index, delay := range os.Args[4:] {
		if err := send(fmt.Appendf(nil, "%s-%d", clientID, index), []byte(delay)); err != nil {
			fmt.Println("error", err)
		} else {
			fmt.Println("ok")
		}
	}
}

func printRecord(topic string, offset int64, key []byte) {
	if len(key) > 0 && key[0] == 0 {
		key = []byte("transaction-marker")
	}
	fmt.Println(topic, offset, string(key))
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

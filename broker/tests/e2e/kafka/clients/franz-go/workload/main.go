// The franz-go counterpart of kafka/durability/workload.py, with the same arguments and output.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func report(event string, record *kgo.Record, err error) {
	if err != nil {
		fmt.Println("error", err)
	} else {
		fmt.Println(event, record.Partition, record.Offset, string(record.Value))
	}
}

func main() {
	topic, settings := os.Args[1], map[string]string{}
	for _, setting := range os.Args[2:] {
		name, value, _ := strings.Cut(setting, "=")
		settings[name] = value
	}
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(settings["bootstrap.servers"], ",")...),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ConsumeTopics(topic),
		kgo.MetadataMinAge(500 * time.Millisecond),
		// By default, the client would hide a sequence error.
		kgo.StopProducerOnDataLossDetected(),
	}
	if user := settings["sasl.username"]; user != "" {
		os.Setenv("SSL_CERT_FILE", settings["ssl.ca.location"])
		login := scram.Auth{User: user, Pass: settings["sasl.password"]}
		options = append(options, kgo.DialTLS(), kgo.SASL(login.AsSha256Mechanism()))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		panic(err)
	}
	go func() {
		for {
			fetches := client.PollFetches(context.Background())
			fetches.EachRecord(func(record *kgo.Record) { report("read", record, nil) })
		}
	}()
	for number := 0; ; number++ {
		record := &kgo.Record{Topic: topic, Partition: int32(number % 3), Value: []byte(strconv.Itoa(number))}
		client.Produce(context.Background(), record, func(record *kgo.Record, err error) { report("acked", record, err) })
		time.Sleep(20 * time.Millisecond)
	}
}

package main

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func franzClient(options ...kgo.Opt) *kgo.Client {
	options = append(options, kgo.SeedBrokers(bootstrap), kgo.ClientID(clientID))
	if isSecure {
		options = append(options, kgo.DialTLS(), kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha512Mechanism()))
	}
	client, err := kgo.NewClient(options...)
	must(err)
	return client
}

func franzConsume(ctx context.Context, topics []string) {
	isolation := kgo.ReadUncommitted()
	if readCommitted {
		isolation = kgo.ReadCommitted()
	}
	client := franzClient(kgo.ConsumerGroup(clientID), kgo.ConsumeTopics(topics...), kgo.Rack(rack),
		kgo.FetchIsolationLevel(isolation), kgo.FetchMaxWait(fetchMaxWait), kgo.AutoCommitInterval(commitInterval))
	defer client.Close()
	for fetches := client.PollFetches(ctx); ctx.Err() == nil; fetches = client.PollFetches(ctx) {
		must(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { printRecord(record.Topic, record.Offset, record.Key) })
	}
}

func franzProducer(topic string) sender {
	client := franzClient(kgo.DefaultProduceTopic(topic))
	return func(key, delay []byte) error {
		record := &kgo.Record{Key: key, Value: []byte("value"), Headers: []kgo.RecordHeader{{Key: "x-delay", Value: delay}}}
		return client.ProduceSync(context.Background(), record).FirstErr()
	}
}

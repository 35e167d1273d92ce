package main

import (
	"context"
	"crypto/tls"

	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl/scram"
)

func kafkaGoDialer() *kafka.Dialer {
	dialer := &kafka.Dialer{ClientID: clientID}
	if isSecure {
		mechanism, err := scram.Mechanism(scram.SHA512, user, password)
		must(err)
		dialer.TLS, dialer.SASLMechanism = &tls.Config{}, mechanism
	}
	return dialer
}

func kafkaGoConsume(ctx context.Context, topics []string) {
	config := kafka.ReaderConfig{Brokers: []string{bootstrap}, Dialer: kafkaGoDialer(), GroupID: clientID,
		GroupTopics: topics, MaxWait: 2 * fetchMaxWait, CommitInterval: commitInterval}
	if readCommitted {
		config.IsolationLevel = kafka.ReadCommitted
	}
	reader := kafka.NewReader(config)
	defer reader.Close()
	for message, err := reader.ReadMessage(ctx); ctx.Err() == nil; message, err = reader.ReadMessage(ctx) {
		must(err)
		printRecord(message.Topic, message.Offset, message.Key)
	}
}

// kafkaGoProducer returns a producer that is not idempotent, because kafka-go has no such producer.
func kafkaGoProducer(topic string) sender {
	dialer := kafkaGoDialer()
	writer := &kafka.Writer{Addr: kafka.TCP(bootstrap), Topic: topic, RequiredAcks: kafka.RequireAll, BatchSize: 1,
		Transport: &kafka.Transport{ClientID: clientID, TLS: dialer.TLS, SASL: dialer.SASLMechanism}}
	return func(key, delay []byte) error {
		message := kafka.Message{Key: key, Value: []byte("value"), Headers: []kafka.Header{{Key: "x-delay", Value: delay}}}
		return writer.WriteMessages(context.Background(), message)
	}
}

package main

import (
	"context"

	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"
)

// scramClient adapts a SCRAM library to sarama, which has none of its own.
type scramClient struct{ *scram.ClientConversation }

func (c *scramClient) Begin(user, password, authorizationID string) error {
	client, err := scram.SHA512.NewClient(user, password, authorizationID)
	if err == nil {
		c.ClientConversation = client.NewConversation()
	}
	return err
}

func saramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.ClientID, config.RackID = clientID, rack
	if isSecure {
		sasl := &config.Net.SASL
		config.Net.TLS.Enable, sasl.Enable = true, true
		sasl.Mechanism, sasl.User, sasl.Password = sarama.SASLTypeSCRAMSHA512, user, password
		sasl.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &scramClient{} }
	}
	return config
}

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		printRecord(message.Topic, message.Offset, message.Key)
		session.MarkMessage(message, "")
	}
	return nil
}

func saramaConsume(ctx context.Context, topics []string) {
	config := saramaConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	if readCommitted {
		config.Consumer.IsolationLevel = sarama.ReadCommitted
	}
	group, err := sarama.NewConsumerGroup([]string{bootstrap}, clientID, config)
	must(err)
	defer group.Close()
	for ctx.Err() == nil {
		must(group.Consume(ctx, topics, printer{}))
	}
}

func saramaProducer(topic string) sender {
	config := saramaConfig()
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1
	config.Producer.Return.Successes = true
	producer, err := sarama.NewSyncProducer([]string{bootstrap}, config)
	must(err)
	return func(key, delay []byte) error {
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Key: sarama.ByteEncoder(key),
			Value: sarama.StringEncoder("value"), Headers: []sarama.RecordHeader{{Key: []byte("x-delay"), Value: delay}}})
		return err
	}
}

// Package suite tests a broker with rocketmq-client-go. ../other_clients.py sets the variables and creates a topic
// with four queues for each test.
package suite

import (
	"context"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// The client polls routes every 30 seconds and rebalances every 20.
const timeout = 90 * time.Second

var (
	nameServers = primitive.NewPassthroughResolver(strings.Split(os.Getenv("SUITE_NAME_SERVERS"), ";"))
	credentials = primitive.Credentials{AccessKey: os.Getenv("SUITE_USER"), SecretKey: os.Getenv("SUITE_SECRET")}
	everything  = consumer.MessageSelector{}
	instances   atomic.Int32
)

// A scenario is a test whose topic and groups are called name.
type scenario struct {
	*testing.T
	name string
}

type inbox chan *primitive.MessageExt

type service interface {
	Start() error
	Shutdown() error
}

func begin(t *testing.T) scenario {
	t.Parallel()
	return scenario{t, os.Getenv("SUITE_PREFIX") + "-" + t.Name()}
}

// instance returns a name that gives a producer or consumer its own connections and client ID.
func instance() string {
	return fmt.Sprintf("%d-%d", os.Getpid(), instances.Add(1))
}

func numbered(count int) (bodies []string) {
	for number := range count {
		bodies = append(bodies, fmt.Sprintf("%03d", number))
	}
	return bodies
}

func (s scenario) must(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s scenario) equal(actual, expected any) {
	s.Helper()
	if !reflect.DeepEqual(actual, expected) {
		s.Fatalf("got %.200v, expected %.200v", fmt.Sprint(actual), fmt.Sprint(expected))
	}
}

func (s scenario) start(client service) {
	s.Helper()
	s.must(client.Start())
	s.Cleanup(func() { _ = client.Shutdown() })
}

func (s scenario) message(body string) *primitive.Message {
	return primitive.NewMessage(s.name, []byte(body))
}

func (s scenario) producerOptions(more ...producer.Option) []producer.Option {
	return append([]producer.Option{
		producer.WithNsResolver(nameServers), producer.WithCredentials(credentials), producer.WithGroupName(s.name),
		producer.WithInstanceName(instance()), producer.WithSendMsgTimeout(timeout), producer.WithRetry(0),
	}, more...)
}

func (s scenario) consumerOptions(more ...consumer.Option) []consumer.Option {
	return append([]consumer.Option{
		consumer.WithNsResolver(nameServers), consumer.WithCredentials(credentials), consumer.WithGroupName(s.name),
		consumer.WithInstance(instance()), consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
	}, more...)
}

func (s scenario) producer(options ...producer.Option) rocketmq.Producer {
	sender, err := rocketmq.NewProducer(s.producerOptions(options...)...)
	s.must(err)
	s.start(sender)
	return sender
}

func (s scenario) send(sender rocketmq.Producer, batch ...*primitive.Message) *primitive.SendResult {
	s.Helper()
	result, err := sender.SendSync(s.Context(), batch...)
	s.must(err)
	s.equal(result.Status, primitive.SendOK)
	return result
}

// subscribe starts a push consumer that fails the messages with the body "poison", and accepts all others.
func (s scenario) subscribe(topic string, filter consumer.MessageSelector, options ...consumer.Option) (inbox, service) {
	s.Helper()
	received := make(inbox, 10_000)
	listener := func(ctx context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		result := consumer.ConsumeSuccess
		for _, message := range messages {
			received <- message
			if retry, ok := primitive.GetConcurrentlyCtx(ctx); ok && string(message.Body) == "poison" {
				retry.DelayLevelWhenNextConsume, result = 1, consumer.ConsumeRetryLater
			}
		}
		return result, nil
	}
	client, err := rocketmq.NewPushConsumer(s.consumerOptions(options...)...)
	s.must(err)
	s.must(client.Subscribe(topic, filter, listener))
	s.start(client)
	return received, client
}

func (s scenario) next(received inbox) *primitive.MessageExt {
	s.Helper()
	select {
	case message := <-received:
		return message
	case <-time.After(timeout):
		s.Fatal("no message arrived")
		return nil
	}
}

// expect requires exactly these bodies, in any order.
func (s scenario) expect(received inbox, expected ...string) {
	s.Helper()
	var bodies []string
	for range expected {
		bodies = append(bodies, string(s.next(received).Body))
	}
	s.equal(slices.Sorted(slices.Values(bodies)), slices.Sorted(slices.Values(expected)))
	time.Sleep(time.Second)
	s.equal(len(received), 0)
}

package suite

import (
	"context"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/admin"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

func TestSendModes(t *testing.T) {
	s := begin(t)
	sender, compressed := s.producer(), strings.Repeat("compressed ", 1000)
	s.send(sender, s.message(compressed))
	s.send(sender, s.message("batch 1"), s.message("batch 2"))
	s.must(sender.SendOneWay(s.Context(), s.message("one-way")))
	done := make(chan error, 1)
	callback := func(_ context.Context, _ *primitive.SendResult, err error) { done <- err }
	s.must(sender.SendAsync(s.Context(), callback, s.message("async")))
	s.must(<-done)
	received, _ := s.subscribe(s.name, everything)
	s.expect(received, compressed, "batch 1", "batch 2", "one-way", "async")
}

func TestFieldsInNewTopic(t *testing.T) {
	s := begin(t)
	s.name += "-new"
	message := s.message("body").WithTag("paid").WithKeys([]string{"order-1"})
	message.Flag = 7
	message.WithProperty("région", "<été>")
	sent := s.send(s.producer(), message)
	// A consumer cannot start before its name server has the route.
	time.Sleep(3 * time.Second)
	received, _ := s.subscribe(s.name, everything)
	got := s.next(received)
	s.equal([]any{got.GetTags(), got.GetKeys(), got.GetProperty("région")}, []any{"paid", message.GetKeys(), "<été>"})
	// The first half of an offset message ID is the address of the node that the client uses.
	s.equal([]any{got.MsgId, got.OffsetMsgId[16:], got.Flag}, []any{sent.MsgID, sent.OffsetMsgID[16:], message.Flag})
	s.equal([]any{got.Queue.QueueId, got.QueueOffset}, []any{sent.MessageQueue.QueueId, sent.QueueOffset})
}

func TestFilters(t *testing.T) {
	s := begin(t)
	sender := s.producer()
	for _, body := range numbered(8) {
		message := s.message(body).WithTag(body)
		message.WithProperty("amount", body)
		s.send(sender, message)
	}
	byTag, _ := s.subscribe(s.name, consumer.MessageSelector{Type: consumer.TAG, Expression: "001 || 004"})
	filter := consumer.MessageSelector{Type: consumer.SQL92, Expression: "amount > 4 AND TAGS <> '006'"}
	bySQL, _ := s.subscribe(s.name, filter, consumer.WithGroupName(s.name+"-sql"))
	s.expect(byTag, "001", "004")
	s.expect(bySQL, "005", "007")
}

func TestDelayLevel(t *testing.T) {
	s := begin(t)
	received, _ := s.subscribe(s.name, everything)
	start := time.Now()
	s.send(s.producer(), s.message("delayed").WithDelayTimeLevel(2))
	s.equal(string(s.next(received).Body), "delayed")
	s.equal(time.Since(start) > 4990*time.Millisecond, true)
}

func TestRetries(t *testing.T) {
	s := begin(t)
	sent := s.send(s.producer(), s.message("poison"))
	received, _ := s.subscribe(s.name, everything, consumer.WithMaxReconsumeTimes(2))
	for times := range int32(3) {
		got := s.next(received)
		s.equal([]any{got.Topic, got.MsgId, got.ReconsumeTimes}, []any{s.name, sent.MsgID, times})
	}
	// The caller of this program checks the dead letter.
	time.Sleep(3 * time.Second)
	s.expect(received)
}

func TestOrderly(t *testing.T) {
	s := begin(t)
	sender := s.producer(producer.WithQueueSelector(producer.NewHashQueueSelector()))
	received, _ := s.subscribe(s.name, everything, consumer.WithConsumerOrder(true))
	sent, got := map[string][]string{}, map[string][]string{}
	for _, body := range numbered(60) {
		key := body[2:]
		s.send(sender, s.message(body).WithShardingKey(key))
		sent[key] = append(sent[key], body)
	}
	for range 60 {
		message := s.next(received)
		got[message.GetShardingKey()] = append(got[message.GetShardingKey()], string(message.Body))
	}
	s.equal(got, sent)
}

func TestBroadcasting(t *testing.T) {
	s := begin(t)
	sender := s.producer()
	first, _ := s.subscribe(s.name, everything, consumer.WithConsumerModel(consumer.BroadCasting))
	second, _ := s.subscribe(s.name, everything, consumer.WithConsumerModel(consumer.BroadCasting))
	for _, body := range numbered(8) {
		s.send(sender, s.message(body))
	}
	s.expect(first, numbered(8)...)
	s.expect(second, numbered(8)...)
}

func TestGroupSharesQueuesAndResumes(t *testing.T) {
	s := begin(t)
	sender := s.producer()
	first, _ := s.subscribe(s.name, everything)
	second, leaving := s.subscribe(s.name, everything)
	// The client does not report the end of a rebalance.
	time.Sleep(5 * time.Second)
	for range 4 {
		s.send(sender, s.message("shared"))
	}
	s.expect(first, "shared", "shared")
	s.expect(second, "shared", "shared")
	// Wait for a periodic commit, because the one at shutdown races with the takeover.
	time.Sleep(8 * time.Second)
	s.must(leaving.Shutdown())
	for _, body := range numbered(4) {
		s.send(sender, s.message(body))
	}
	s.expect(first, numbered(4)...)
}

func TestStartFromTime(t *testing.T) {
	if os.Getenv("ROCKETMQ") != "" {
		t.Skip("RocketMQ ignores the time while a queue is young")
	}
	s := begin(t)
	sender := s.producer()
	s.send(sender, s.message("old"))
	time.Sleep(1100 * time.Millisecond)
	from := consumer.WithConsumeTimestamp(time.Now().UTC().Format("20060102150405"))
	s.send(sender, s.message("new"))
	received, _ := s.subscribe(s.name, everything, from, consumer.WithConsumeFromWhere(consumer.ConsumeFromTimestamp))
	s.expect(received, "new")
}

// skipIfSigned skips a test of a part of v2.1.2 that leaves some requests unsigned.
func skipIfSigned(t *testing.T) {
	if !credentials.IsEmpty() {
		t.Skip("the client does not sign all requests; see apache/rocketmq-client-go#1136")
	}
}

func TestPullConsumer(t *testing.T) {
	s := begin(t)
	sent := s.send(s.producer(), s.message("a"), s.message("b"), s.message("c"))
	client, err := rocketmq.NewPullConsumer(s.consumerOptions()...)
	s.must(err)
	s.must(client.Subscribe(s.name, everything))
	s.start(client)
	pulled, err := client.PullFrom(s.Context(), sent.MessageQueue, 1, 1)
	s.must(err)
	s.equal([]int64{pulled.MinOffset, pulled.NextBeginOffset, pulled.MaxOffset}, []int64{0, 2, 3})
	s.equal(string(pulled.GetMessageExts()[0].Body), "b")
}

// A decider takes its decisions from the body: the first word at once, and the second in a check-back.
type decider struct{}

var decisions = map[string]primitive.LocalTransactionState{
	"commit":   primitive.CommitMessageState,
	"rollback": primitive.RollbackMessageState,
	"unknown":  primitive.UnknowState,
}

func (decider) ExecuteLocalTransaction(message *primitive.Message) primitive.LocalTransactionState {
	return decisions[strings.Fields(string(message.Body))[0]]
}

func (decider) CheckLocalTransaction(message *primitive.MessageExt) primitive.LocalTransactionState {
	return decisions[strings.Fields(string(message.Body))[1]]
}

func TestTransactions(t *testing.T) {
	s := begin(t)
	sender, err := rocketmq.NewTransactionProducer(decider{}, s.producerOptions()...)
	s.must(err)
	s.start(sender)
	for _, body := range []string{"rollback commit", "unknown rollback", "commit unknown", "unknown commit"} {
		_, err := sender.SendMessageInTransaction(s.Context(), s.message(body))
		s.must(err)
	}
	received, _ := s.subscribe(s.name, everything)
	s.expect(received, "commit unknown", "unknown commit")
}

func TestAdmin(t *testing.T) {
	skipIfSigned(t)
	s := begin(t)
	topic, broker := s.name+"-new", os.Getenv("SUITE_BROKER")
	client, err := admin.NewAdmin(admin.WithResolver(nameServers), admin.WithCredentials(credentials))
	s.must(err)
	defer client.Close()
	awaitListed := func(expected bool) {
		for start := time.Now(); time.Since(start) < timeout; time.Sleep(200 * time.Millisecond) {
			topics, err := client.FetchAllTopicList(s.Context())
			s.must(err)
			if slices.Contains(topics.TopicList, topic) == expected {
				return
			}
		}
		s.Fatalf("the topic's presence did not become %v", expected)
	}
	s.must(client.CreateTopic(s.Context(), admin.WithTopicCreate(topic), admin.WithBrokerAddrCreate(broker)))
	awaitListed(true)
	s.must(client.DeleteTopic(s.Context(), admin.WithTopicDelete(topic), admin.WithBrokerAddrDelete(broker)))
	awaitListed(false)
}

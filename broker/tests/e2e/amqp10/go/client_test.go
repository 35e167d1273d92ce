// Tests of go-amqp, on which RabbitMQ's Go client is built. ../other_clients.py runs them.
package suite

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"reflect"
	"testing"
	"time"

	"github.com/Azure/go-amqp"
)

var queue = os.Getenv("QUEUE")

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func equal[T any](t *testing.T, actual, expected T) {
	t.Helper()
	if !reflect.DeepEqual(actual, expected) {
		t.Fatalf("got %v, expected %v", actual, expected)
	}
}

func connect(t *testing.T) (context.Context, *amqp.Session) {
	ctx, cancel := context.WithTimeout(context.Background(), 90*time.Second)
	options := amqp.ConnOptions{SASLType: amqp.SASLTypePlain(os.Getenv("AMQP_USER"), os.Getenv("AMQP_PASSWORD"))}
	if path := os.Getenv("CA_FILE"); path != "" {
		options.TLSConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		options.TLSConfig.RootCAs.AppendCertsFromPEM(must(os.ReadFile(path)))
	}
	connection := must(amqp.Dial(ctx, os.Getenv("URL"), &options))
	session := must(connection.NewSession(ctx, nil))
	t.Cleanup(func() {
		check(session.Close(ctx))
		check(connection.Close())
		cancel()
	})
	return ctx, session
}

func TestLargeMessageArrivesUnchanged(t *testing.T) {
	ctx, session := connect(t)
	sent := &amqp.Message{
		Properties:            &amqp.MessageProperties{MessageID: amqp.UUID{1}, CorrelationID: uint64(2)},
		ApplicationProperties: map[string]any{"small": int8(-1), "text": "é"},
		Data:                  [][]byte{bytes.Repeat([]byte("abc"), 1<<20), []byte("second")},
		Footer:                amqp.Annotations{"x-sum": int64(3)},
	}
	check(must(session.NewSender(ctx, queue+"0", nil)).Send(ctx, sent, nil))
	received := must(must(session.NewReceiver(ctx, queue+"0", nil)).Receive(ctx, nil))
	equal(t, received.Properties, sent.Properties)
	equal(t, received.ApplicationProperties, sent.ApplicationProperties)
	equal(t, received.Footer, sent.Footer)
	equal(t, reflect.DeepEqual(received.Data, sent.Data), true)
}

// The count exceeds the client's session window.
func TestPipelineKeepsTheOrder(t *testing.T) {
	ctx, session := connect(t)
	sender, receipts := must(session.NewSender(ctx, queue+"1", nil)), []amqp.SendReceipt{}
	for number := range int64(6000) {
		receipts = append(receipts, must(sender.SendWithReceipt(ctx, &amqp.Message{Value: number}, nil)))
	}
	receiver := must(session.NewReceiver(ctx, queue+"1", &amqp.ReceiverOptions{Credit: 300}))
	for number, receipt := range receipts {
		equal[amqp.DeliveryState](t, must(receipt.Wait(ctx)), &amqp.StateAccepted{})
		message := must(receiver.Receive(ctx, nil))
		equal[any](t, message.Value, int64(number))
		check(receiver.AcceptMessage(ctx, message))
	}
}

func TestFailedMessageReturnsAndDrainFindsNothingAfterItIsAccepted(t *testing.T) {
	ctx, session := connect(t)
	check(must(session.NewSender(ctx, queue+"2", nil)).Send(ctx, amqp.NewMessage([]byte("a")), nil))
	options := amqp.ReceiverOptions{Credit: -1}
	if os.Getenv("HAS_SETTLE_MODE_SECOND") == "True" {
		options.SettlementMode = amqp.ReceiverSettleModeSecond.Ptr()
	}
	receiver := must(session.NewReceiver(ctx, queue+"2", &options))
	check(receiver.IssueCredit(10))
	failed := amqp.ModifyMessageOptions{DeliveryFailed: true}
	check(receiver.ModifyMessage(ctx, must(receiver.Receive(ctx, nil)), &failed))
	message := must(receiver.Receive(ctx, nil))
	equal(t, message.Header.DeliveryCount, 1)
	check(receiver.AcceptMessage(ctx, message))
	check(receiver.DrainCredit(ctx, nil))
	equal(t, receiver.Prefetched(), nil)
	check(receiver.Close(ctx))
}

func TestPresettledLinks(t *testing.T) {
	ctx, session := connect(t)
	settled := amqp.SenderSettleModeSettled.Ptr()
	sender := must(session.NewSender(ctx, queue+"3", &amqp.SenderOptions{SettlementMode: settled}))
	check(sender.Send(ctx, amqp.NewMessage([]byte("a")), nil))
	check(sender.Close(ctx))
	receiver := must(session.NewReceiver(ctx, queue+"3", &amqp.ReceiverOptions{RequestedSenderSettleMode: settled}))
	equal(t, must(receiver.Receive(ctx, nil)).GetData(), []byte("a"))
}

func TestRefusedLinkLeavesTheSessionUsable(t *testing.T) {
	ctx, session := connect(t)
	_, sending := session.NewSender(ctx, "/queues/missing", nil)
	_, receiving := session.NewReceiver(ctx, "/queues/missing", nil)
	for _, err := range []error{sending, receiving} {
		var remote *amqp.Error
		equal(t, errors.As(err, &remote) && remote.Condition == amqp.ErrCondNotFound, true)
	}
	check(must(session.NewSender(ctx, queue+"4", nil)).Send(ctx, amqp.NewMessage([]byte("a")), nil))
}

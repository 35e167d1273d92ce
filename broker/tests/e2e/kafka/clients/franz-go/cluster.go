package main

import (
	"bytes"
	"context"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

const timeout = 20 * time.Second

var (
	bootstrap string
	run       = strconv.FormatInt(time.Now().UnixMilli(), 36)
	random    = rand.New(rand.NewSource(42))
	admin     *kadm.Client
)

func withTimeout(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	time.AfterFunc(d+time.Second, cancel)
	return ctx
}

func client(opts ...kgo.Opt) *kgo.Client {
	base := []kgo.Opt{
		kgo.SeedBrokers(bootstrap), kgo.FetchMaxWait(50 * time.Millisecond), kgo.ProducerBatchMaxBytes(8 << 20),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MaxBufferedRecords(100_000),
		kgo.MetadataMinAge(50 * time.Millisecond), kgo.MetadataMaxAge(time.Second),
	}
	if file := os.Getenv("CA_FILE"); file != "" {
		must(os.Setenv("SSL_CERT_FILE", file), "trust")
		base = append(base, kgo.DialTLS(), kgo.SASL(scram.Auth{User: "suite", Pass: "secret"}.AsSha512Mechanism()))
	}
	c, err := kgo.NewClient(append(base, opts...)...)
	must(err, "client")
	return c
}

func name(n string) string { return "franz-" + n + "-" + run }

func topic(n string, partitions int32) string {
	return topicWith(n, partitions, nil)
}

func topicWith(n string, partitions int32, configs map[string]*string) string {
	unique := name(n)
	_, err := admin.CreateTopic(withTimeout(timeout), partitions, -1, configs, unique)
	must(err, "create "+unique)
	awaitLeaders(unique, int(partitions))
	return unique
}

// awaitLeaders waits until every partition has a leader. Until then, a record sent with acks=0 can be lost.
func awaitLeaders(topic string, partitions int) {
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); time.Sleep(10 * time.Millisecond) {
		offsets, err := admin.ListEndOffsets(withTimeout(timeout), topic)
		if err == nil && offsets.Error() == nil && len(offsets[topic]) == partitions {
			return
		}
	}
	require(false, "%s has partitions without a leader", topic)
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	random.Read(b)
	return b
}

// sampleRecords returns records with and without keys, null and empty values, and repeated and null headers.
func sampleRecords(topic string, partitions int) []*kgo.Record {
	start := time.Now().Add(-time.Hour).Truncate(time.Millisecond)
	var records []*kgo.Record
	for i := 0; i < 24; i++ {
		r := &kgo.Record{Topic: topic, Partition: int32(i % partitions),
			Value: randomBytes(10 + i*40), Timestamp: start.Add(time.Duration(i) * time.Millisecond)}
		if i%3 != 0 {
			r.Key = []byte(fmt.Sprintf("key-%d", i))
		}
		switch i % 6 {
		case 4:
			r.Value = nil
		case 5:
			r.Value = []byte{}
		}
		if i%4 == 0 {
			r.Headers = []kgo.RecordHeader{{Key: "trace", Value: randomBytes(16)}, {Key: "twice", Value: []byte{1}},
				{Key: "twice", Value: []byte{2}}, {Key: "none", Value: nil}}
		}
		records = append(records, r)
	}
	return records
}

func send(c *kgo.Client, records []*kgo.Record) {
	for _, result := range c.ProduceSync(withTimeout(timeout), records...) {
		must(result.Err, "produce")
	}
}

// poll returns the next count records, or fails on timeout.
func poll(c *kgo.Client, count int) []*kgo.Record {
	ctx := withTimeout(timeout)
	var records []*kgo.Record
	for len(records) < count && ctx.Err() == nil {
		fetches := c.PollFetches(ctx)
		for _, e := range fetches.Errors() {
			require(ctx.Err() != nil, "fetch %s-%d: %v", e.Topic, e.Partition, e.Err)
		}
		records = append(records, fetches.Records()...)
	}
	requireEqual(count, len(records), "records consumed")
	return records
}

func readAll(topic string, count int, opts ...kgo.Opt) []*kgo.Record {
	c := client(append(opts, kgo.ConsumeTopics(topic), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))...)
	defer c.Close()
	return poll(c, count)
}

// assertSameRecords checks that each partition has exactly the sent records, in order and with consecutive
// offsets.
func assertSameRecords(sent, got []*kgo.Record, offsetsKnown bool) {
	requireEqual(len(sent), len(got), "count")
	read := map[int32][]*kgo.Record{}
	for _, r := range got {
		if list := read[r.Partition]; len(list) > 0 {
			requireEqual(list[len(list)-1].Offset+1, r.Offset, "next offset")
		}
		read[r.Partition] = append(read[r.Partition], r)
	}
	next := map[int32]int{}
	for _, s := range sent {
		index := next[s.Partition]
		next[s.Partition]++
		require(index < len(read[s.Partition]), "partition %d lacks record %d", s.Partition, index)
		g := read[s.Partition][index]
		where := fmt.Sprintf("record %d of partition %d", index, s.Partition)
		if offsetsKnown {
			requireEqual(s.Offset, g.Offset, where+" offset")
		}
		requireSameBytes(s.Key, g.Key, where+" key")
		requireSameBytes(s.Value, g.Value, where+" value")
		requireEqual(s.Timestamp.UnixMilli(), g.Timestamp.UnixMilli(), where+" timestamp")
		requireEqual(len(s.Headers), len(g.Headers), where+" headers")
		for i := range s.Headers {
			requireEqual(s.Headers[i].Key, g.Headers[i].Key, where+" header key")
			requireSameBytes(s.Headers[i].Value, g.Headers[i].Value, where+" header value")
		}
	}
}

// requireSameBytes compares two byte slices and distinguishes null from empty.
func requireSameBytes(expected, got []byte, what string) {
	require(bytes.Equal(expected, got) && (expected == nil) == (got == nil), "%s differs", what)
}

package main

import (
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

func consumeChecks() {
	check("offsets and consuming by timestamp", byTime)
	check("start at beginning, end and an offset", startOffsets)
	check("a long-polling fetch returns when a record arrives", longPoll)
	check("DeleteRecords advances the log start offset", deleteRecords)
	check("a recreated topic has only new records", recreate)
	check("leader epoch end offsets", epochs)
}

// fill produces count numbered records to partition 0, with timestamps one second apart.
func fill(t string, count int) ([]*kgo.Record, time.Time) {
	c := client(kgo.ProducerBatchMaxBytes(1024))
	defer c.Close()
	start := time.Now().Add(-time.Hour).Truncate(time.Second)
	var sent []*kgo.Record
	for i := 0; i < count; i++ {
		sent = append(sent, &kgo.Record{Topic: t, Value: []byte(strconv.Itoa(i)),
			Timestamp: start.Add(time.Duration(i) * time.Second)})
	}
	send(c, sent)
	return sent, start
}

func consumerAt(t string, offset kgo.Offset, opts ...kgo.Opt) *kgo.Client {
	partitions := map[string]map[int32]kgo.Offset{t: {0: offset}}
	return client(append(opts, kgo.ConsumePartitions(partitions))...)
}

func byTime() {
	t := topic("time", 1)
	sent, start := fill(t, 50)
	for _, c := range []struct{ at, offset int64 }{{0, 0}, {42_000, 42}, {42_001, 43}, {49_001, 50}} {
		listed, err := admin.ListOffsetsAfterMilli(withTimeout(timeout), start.UnixMilli()+c.at, t)
		must(err, "offsets by time")
		offset, _ := listed.Lookup(t, 0)
		must(offset.Err, "offsets by time")
		requireEqual(c.offset, offset.Offset, "offset at "+strconv.FormatInt(c.at, 10))
	}
	c := consumerAt(t, kgo.NewOffset().AfterMilli(start.UnixMilli()+30_500))
	defer c.Close()
	assertSameRecords(sent[31:], poll(c, 19), true)
}

func startOffsets() {
	t := topic("positions", 1)
	sent, _ := fill(t, 50)
	c := consumerAt(t, kgo.NewOffset().AtStart())
	defer c.Close()
	assertSameRecords(sent, poll(c, 50), true)
	c.SetOffsets(map[string]map[int32]kgo.EpochOffset{t: {0: {Epoch: -1, Offset: 33}}})
	assertSameRecords(sent[33:], poll(c, 17), true)
	end := consumerAt(t, kgo.NewOffset().AtEnd())
	defer end.Close()
	end.PollFetches(withTimeout(300 * time.Millisecond))
	more, _ := fill(t, 3)
	assertSameRecords(more, poll(end, 3), true)
	relative := consumerAt(t, kgo.NewOffset().AtEnd().Relative(-5))
	defer relative.Close()
	requireEqual(int64(48), poll(relative, 5)[0].Offset, "five before the end")
}

func longPoll() {
	t := topic("long-poll", 1)
	c := consumerAt(t, kgo.NewOffset().AtStart(), kgo.FetchMaxWait(5*time.Second))
	defer c.Close()
	c.PollFetches(withTimeout(300 * time.Millisecond))
	sent, _ := fill(t, 1)
	start := time.Now()
	assertSameRecords(sent, poll(c, 1), true)
	require(time.Since(start) < 2*time.Second, "the parked fetch took %v", time.Since(start))
}

func deleteRecords() {
	t := topic("purged", 1)
	sent, _ := fill(t, 50)
	offsets := kadm.Offsets{}
	offsets.AddOffset(t, 0, 20, -1)
	responses, err := admin.DeleteRecords(withTimeout(timeout), offsets)
	must(err, "delete records")
	must(responses[t][0].Err, "delete records")
	requireEqual(int64(20), responses[t][0].LowWatermark, "low watermark")
	assertSameRecords(sent[20:], readAll(t, 30), true)
}

func recreate() {
	t := topic("reborn", 1)
	fill(t, 30)
	_, err := admin.DeleteTopic(withTimeout(timeout), t)
	must(err, "delete")
	for deadline := time.Now().Add(timeout); ; time.Sleep(20 * time.Millisecond) {
		if _, err = admin.CreateTopic(withTimeout(timeout), 1, -1, nil, t); err == nil {
			break
		}
		require(time.Now().Before(deadline), "create again: %v", err)
	}
	awaitLeaders(t, 1)
	sent, _ := fill(t, 4)
	requireEqual(int64(0), sent[0].Offset, "first offset of the new topic")
	assertSameRecords(sent, readAll(t, 4), true)
}

func epochs() {
	t := topic("epochs", 1)
	fill(t, 5)
	request := kadm.OffsetForLeaderEpochRequest{}
	request.Add(t, 0, readAll(t, 5)[0].LeaderEpoch)
	responses, err := admin.OffsetForLeaderEpoch(withTimeout(timeout), request)
	must(err, "offset for leader epoch")
	must(responses[t][0].Err, "offset for leader epoch")
	requireEqual(int64(5), responses[t][0].EndOffset, "end of the epoch")
}

package main

import (
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func shareChecks() {
	check("a share consumer gets every record of several partitions", shareAll)
	// A restart of a broker releases its locks, so this check would see other deliveries.
	if os.Getenv("RESTART_SECONDS") == "" {
		check("a share consumer accepts, releases, rejects and renews, and releases on close", shareAcks)
	}
}

// queue creates a topic with records, and a share group with the same name that starts at its beginning.
func queue(n string, partitions, count int) string {
	t := topic("share-"+n, int32(partitions))
	producer := client(kgo.ProducerLinger(time.Second))
	defer producer.Close()
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: t,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "share.auto.offset.reset", Value: kmsg.StringPtr("earliest")}},
	}}
	response, err := request.RequestWith(withTimeout(timeout), producer)
	must(err, "configure the group")
	requireEqual(0, response.Resources[0].ErrorCode, "error of the group config")
	var records []*kgo.Record
	for i := range count {
		records = append(records, &kgo.Record{Topic: t, Partition: int32(i % partitions), Value: randomBytes(200)})
	}
	send(producer, records)
	return t
}

func shareAll() {
	const count = 10_000
	t := queue("all", 4, count)
	c := client(kgo.ShareGroup(t), kgo.ConsumeTopics(t))
	defer c.Close()
	seen := map[[2]int64]bool{}
	for ctx := withTimeout(3 * timeout); len(seen) < count && ctx.Err() == nil; {
		c.PollFetches(ctx).EachRecord(func(r *kgo.Record) {
			id := [2]int64{int64(r.Partition), r.Offset}
			require(!seen[id] || os.Getenv("RESTART_SECONDS") != "", "duplicate %v", id)
			seen[id] = true
		})
	}
	requireEqual(count, len(seen), "records consumed")
}

func shareAcks() {
	t := queue("acks", 1, 4)
	failures := make(chan error, 100)
	options := []kgo.Opt{kgo.ShareGroup(t), kgo.ConsumeTopics(t),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			if err := results.Error(); err != nil {
				failures <- err
			}
		})}
	first := client(options...)
	records := poll(first, 4)
	requireEqual("0#1 1#1 2#1 3#1", deliveries(records), "first poll")
	for i, status := range []kgo.AckStatus{kgo.AckAccept, kgo.AckRenew, kgo.AckReject, kgo.AckRenew} {
		records[i].Ack(status)
	}
	must(first.FlushAcks(withTimeout(timeout)), "flush")
	first.Close()

	second := client(options...)
	defer second.Close()
	records = poll(second, 2)
	requireEqual("1#2 3#2", deliveries(records), "second consumer")
	records[0].Ack(kgo.AckRelease)
	records[1].Ack(kgo.AckAccept)
	requireEqual("1#3", deliveries(poll(second, 1)), "after a release")
	if len(failures) > 0 {
		must(<-failures, "acknowledge")
	}
}

// deliveries describes records as "offset#delivery count".
func deliveries(records []*kgo.Record) string {
	var parts []string
	for _, r := range records {
		parts = append(parts, fmt.Sprintf("%d#%d", r.Offset, r.DeliveryCount()))
	}
	return strings.Join(parts, " ")
}

package main

import (
	"context"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

func groupChecks() {
	check("a new member resumes from the committed offset", resume)
	check("two members share partitions, one leaves (range)", func() { rebalance("range", kgo.RangeBalancer()) })
	check("two members share partitions, one leaves (cooperative)", func() { rebalance("sticky", kgo.CooperativeStickyBalancer()) })
	check("a restarted static member keeps its partitions", staticMember)
	check("offsets committed and fetched by the admin client", adminCommit)
}

// member is a group consumer that polls in the background and tracks its assignment and the records received.
type member struct {
	client   *kgo.Client
	mutex    sync.Mutex
	assigned map[int32]bool
	changes  int
	records  []*kgo.Record
	done     chan struct{}
}

func join(group, t string, opts ...kgo.Opt) *member {
	m := &member{assigned: map[int32]bool{}, done: make(chan struct{})}
	change := func(held bool) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
			m.mutex.Lock()
			defer m.mutex.Unlock()
			for _, p := range partitions[t] {
				m.assigned[p] = held
				m.changes++
			}
		}
	}
	m.client = client(append(opts, kgo.ConsumerGroup(group), kgo.ConsumeTopics(t), kgo.DisableAutoCommit(),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()), kgo.SessionTimeout(6*time.Second),
		kgo.HeartbeatInterval(200*time.Millisecond),
		kgo.OnPartitionsAssigned(change(true)), kgo.OnPartitionsRevoked(change(false)), kgo.OnPartitionsLost(change(false)))...)
	go func() {
		defer close(m.done)
		for {
			fetches := m.client.PollFetches(context.Background())
			if fetches.IsClientClosed() {
				return
			}
			m.mutex.Lock()
			m.records = append(m.records, fetches.Records()...)
			m.mutex.Unlock()
		}
	}()
	return m
}

func (m *member) snapshot() (held []int32, records, changes int) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	for p := int32(0); p < 100; p++ {
		if m.assigned[p] {
			held = append(held, p)
		}
	}
	return held, len(m.records), m.changes
}

func (m *member) leave() {
	m.client.Close()
	<-m.done
}

func waitUntil(what string, condition func() bool) {
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(10 * time.Millisecond) {
		require(time.Now().Before(deadline), "timed out waiting for: %s", what)
	}
}

func owns(m *member, partitions int) bool {
	held, _, _ := m.snapshot()
	return len(held) == partitions
}

func produceNumbers(t string, partitions, count int) []*kgo.Record {
	c := client()
	defer c.Close()
	var sent []*kgo.Record
	for i := 0; i < count; i++ {
		sent = append(sent, &kgo.Record{Topic: t, Partition: int32(i % partitions), Value: []byte(strconv.Itoa(i))})
	}
	send(c, sent)
	return sent
}

func resume() {
	t, group := topic("resume", 1), name("resume-group")
	sent, _ := fill(t, 40)
	first := join(group, t)
	waitUntil("40 records", func() bool { _, records, _ := first.snapshot(); return records == 40 })
	must(first.client.CommitRecords(withTimeout(timeout), sent[24]), "commit")
	first.leave()
	second := join(group, t)
	waitUntil("15 records", func() bool { _, records, _ := second.snapshot(); return records >= 15 })
	assertSameRecords(sent[25:], second.records, true)
	second.leave()
}

func rebalance(label string, balancer kgo.GroupBalancer) {
	t, group := topic("share-"+label, 4), name("share-group-"+label)
	first := join(group, t, kgo.Balancers(balancer))
	waitUntil("first member owns 4 partitions", func() bool { return owns(first, 4) })
	second := join(group, t, kgo.Balancers(balancer))
	waitUntil("each member owns 2 partitions", func() bool { return owns(first, 2) && owns(second, 2) })
	sent := produceNumbers(t, 4, 100)
	waitUntil("100 records", func() bool {
		_, a, _ := first.snapshot()
		_, b, _ := second.snapshot()
		return a+b == 100 && a > 0 && b > 0
	})
	assertSameRecords(sent, append(append([]*kgo.Record{}, first.records...), second.records...), true)
	must(first.client.CommitUncommittedOffsets(withTimeout(timeout)), "commit")
	must(second.client.CommitUncommittedOffsets(withTimeout(timeout)), "commit")
	second.leave()
	waitUntil("first member owns 4 partitions again", func() bool { return owns(first, 4) })
	_, before, _ := first.snapshot()
	produceNumbers(t, 4, 20)
	waitUntil("20 more records", func() bool { _, records, _ := first.snapshot(); return records == before+20 })
	first.leave()
}

func staticMember() {
	t, group := topic("static", 4), name("static-group")
	first := join(group, t, kgo.InstanceID("one"))
	second := join(group, t, kgo.InstanceID("two"))
	waitUntil("each member owns 2 partitions", func() bool { return owns(first, 2) && owns(second, 2) })
	before, _, _ := second.snapshot()
	_, _, changes := first.snapshot()
	second.leave()
	restarted := join(group, t, kgo.InstanceID("two"))
	waitUntil("the static member has rejoined", func() bool { return owns(restarted, 2) })
	after, _, _ := restarted.snapshot()
	require(before[0] == after[0] && before[1] == after[1], "expected %v, got %v", before, after)
	_, _, now := first.snapshot()
	requireEqual(changes, now, "changes of the other member")
	restarted.leave()
	first.leave()
}

func adminCommit() {
	t, group := topic("admin-commit", 2), name("admin-commit-group")
	offsets := kadm.Offsets{}
	offsets.Add(kadm.Offset{Topic: t, Partition: 1, At: 7, LeaderEpoch: -1, Metadata: "a note"})
	responses, err := admin.CommitOffsets(withTimeout(timeout), group, offsets)
	must(err, "commit")
	must(responses.Error(), "commit")
	fetched, err := admin.FetchOffsets(withTimeout(timeout), group)
	must(err, "fetch")
	requireEqual(1, len(fetched[t]), "partitions with an offset")
	requireEqual(int64(7), fetched[t][1].At, "offset")
	requireEqual("a note", fetched[t][1].Metadata, "metadata")
}

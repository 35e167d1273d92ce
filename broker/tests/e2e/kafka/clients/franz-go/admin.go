package main

import (
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
)

func adminChecks() {
	check("broker metadata and api versions", brokerMetadata)
	check("create, describe and delete topics; reject invalid ones", topics)
	check("create partitions", createPartitions)
	check("describe, alter and reset topic configs", configs)
	check("describe log dirs", logDirs)
}

func assertFails(expected *kerr.Error, got error, what string) {
	require(errors.Is(got, expected), "%s: expected %s, got %v", what, expected.Message, got)
}

func brokerMetadata() {
	metadata, err := admin.BrokerMetadata(withTimeout(timeout))
	must(err, "metadata")
	requireEqual(brokerCount, len(metadata.Brokers), "brokers")
	require(metadata.Cluster != "", "cluster id")
	require(slices.Contains(metadata.Brokers.NodeIDs(), metadata.Controller), "controller")
	versions, err := admin.ApiVersions(withTimeout(timeout))
	must(err, "api versions")
	for _, v := range versions {
		must(v.Err, "api versions")
		_, produceMax, ok := v.KeyVersions(0)
		require(ok && produceMax >= 12, "Produce up to %d", produceMax)
	}
}

func topics() {
	t := topic("admin", 3)
	details, err := admin.ListTopics(withTimeout(timeout), t)
	must(err, "list topics")
	requireEqual(3, len(details[t].Partitions), "partitions")
	require(details[t].ID != kadm.TopicID{}, "topic id")
	_, err = admin.CreateTopic(withTimeout(timeout), 1, 1, nil, t)
	assertFails(kerr.TopicAlreadyExists, err, "existing topic")
	_, err = admin.CreateTopic(withTimeout(timeout), 1, 1, nil, "no spaces")
	assertFails(kerr.InvalidTopicException, err, "invalid name")
	_, err = admin.CreateTopic(withTimeout(timeout), 1, 99, nil, name("factor"))
	assertFails(kerr.InvalidReplicationFactor, err, "99 replicas")
	_, err = admin.CreateTopic(withTimeout(timeout), 0, 1, nil, name("zero"))
	assertFails(kerr.InvalidPartitions, err, "0 partitions")
	_, err = admin.DeleteTopic(withTimeout(timeout), t)
	must(err, "delete")
	_, err = admin.DeleteTopic(withTimeout(timeout), name("never"))
	assertFails(kerr.UnknownTopicOrPartition, err, "delete unknown")
	details, err = admin.ListTopics(withTimeout(timeout), name("never"))
	must(err, "list unknown")
	assertFails(kerr.UnknownTopicOrPartition, details[name("never")].Err, "unknown topic")
}

func createPartitions() {
	t := topic("grown", 2)
	responses, err := admin.UpdatePartitions(withTimeout(timeout), 5, t)
	must(err, "create partitions")
	must(responses[t].Err, "create partitions")
	awaitLeaders(t, 5)
	responses, err = admin.UpdatePartitions(withTimeout(timeout), 3, t)
	must(err, "create partitions")
	assertFails(kerr.InvalidPartitions, responses[t].Err, "fewer partitions")
}

func config(t, key string) string {
	configs, err := admin.DescribeTopicConfigs(withTimeout(timeout), t)
	must(err, "describe configs")
	resource, err := configs.On(t, nil)
	must(err, "describe configs")
	must(resource.Err, "describe configs")
	for _, c := range resource.Configs {
		if c.Key == key {
			return c.MaybeValue()
		}
	}
	require(false, "%s is not described", key)
	return ""
}

func alter(t string, op kadm.IncrementalOp, key, value string) error {
	responses, err := admin.AlterTopicConfigs(withTimeout(timeout), []kadm.AlterConfig{{Op: op, Name: key, Value: &value}}, t)
	must(err, "alter configs")
	return responses[0].Err
}

func awaitConfig(t, key, value string) {
	for deadline := time.Now().Add(timeout); config(t, key) != value; time.Sleep(10 * time.Millisecond) {
		require(time.Now().Before(deadline), "%s: expected %s, got %s", key, value, config(t, key))
	}
}

func configs() {
	retention := "123456"
	t := topicWith("configs", 1, map[string]*string{"retention.ms": &retention})
	requireEqual("123456", config(t, "retention.ms"), "retention.ms")
	requireEqual("delete", config(t, "cleanup.policy"), "cleanup.policy")
	must(alter(t, kadm.SetConfig, "retention.ms", "7200000"), "set")
	awaitConfig(t, "retention.ms", "7200000")
	must(alter(t, kadm.DeleteConfig, "retention.ms", ""), "reset")
	awaitConfig(t, "retention.ms", "604800000")
	assertFails(kerr.InvalidConfig, alter(t, kadm.SetConfig, "no.such.config", "1"), "unknown config")
	assertFails(kerr.InvalidConfig, alter(t, kadm.SetConfig, "retention.ms", "soon"), "wrong value")
}

func logDirs() {
	// Use one replica regardless of the cluster size.
	t := name("dirs")
	_, err := admin.CreateTopic(withTimeout(timeout), 2, 1, nil, t)
	must(err, "create "+t)
	awaitLeaders(t, 2)
	dirs, err := admin.DescribeAllLogDirs(withTimeout(timeout), nil)
	must(err, "log dirs")
	found := 0
	dirs.Each(func(d kadm.DescribedLogDir) {
		found += len(d.Topics[t])
	})
	requireEqual(2, found, "partitions in log dirs")
}

# A workload in the format of the OpenMessaging Benchmark: three topics with two groups each.
name: openmessaging

topics: 3
partitionsPerTopic: 6
keyDistributor: RANDOM_NANO

messageSize: 1024
useRandomizedPayloads: true
randomBytesRatio: 0.6
randomizedPayloadPoolSize: 2000

producersPerTopic: 2
producerRate: 6000

subscriptionsPerTopic: 2
consumerPerSubscription: 3

warmupDurationMinutes: 1
testDurationMinutes: 2

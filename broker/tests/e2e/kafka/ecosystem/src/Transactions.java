package programs;

import static programs.Checks.*;

import java.nio.ByteBuffer;
import java.util.*;
import java.util.concurrent.Callable;

import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.record.internal.*;
import org.apache.kafka.common.requests.*;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.coordinator.transaction.generated.*;

/**
 * Sends every request of a transactional producer in every state, with transaction protocols 1 and 2. Also
 * covers what consumers see, and kafka-transactions.
 */
final class Transactions {
    private static final List<String> STATES = List.of("timed out", "new", "open", "committed", "aborted", "replaced");
    private static final List<String> REQUESTS = List.of("init", "add", "produce", "offset commit", "commit", "abort");

    private final Cluster cluster;
    private final ToolRunner tool = new ToolRunner();

    Transactions(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        for (String topic : List.of("any", "read", "hung")) {
            cluster.create(topic, 1, "");
        }
        cluster.commit("first", new TopicPartition("any", 0), 0);
        cluster.admin.fenceProducers(List.of("first")).all().get();
        check("kafka-transactions", this::tools);
        check("fetches at both isolation levels", this::reads);
        check("transactional offset commits", this::offsetCommits);
        check("invalid requests", this::invalidRequests);
        check("each request in each state", this::stateMatrix);
    }

    private void stateMatrix() throws Exception {
        Map<String, Map<String, TxnProducer>> all = new LinkedHashMap<>();
        for (String state : STATES) {
            for (int protocol : List.of(1, 2)) {
                // Use either the producer's original epoch or the coordinator's current one.
                for (String epoch : List.of("old", "present")) {
                    String step = state + ", protocol " + protocol + ", " + epoch + " epoch";
                    for (String request : REQUESTS) {
                        all.computeIfAbsent(step, key -> new LinkedHashMap<>()).put(request, inState(step + request, protocol, state));
                    }
                }
            }
        }
        for (var step : all.entrySet()) {
            Map<String, String> responses = new LinkedHashMap<>();
            for (var item : step.getValue().entrySet()) {
                TxnProducer producer = item.getValue();
                eventually(() -> assertTrue(!step.getKey().startsWith("timed") || producer.awaitMarkers().state() == TransactionState.COMPLETE_ABORT, "still open"));
                short present = (short) producer.awaitMarkers().producerEpoch();
                if (step.getKey().contains("present") && present != producer.epoch) {
                    producer.epoch = present;
                    producer.sequence = 0;
                }
                responses.put(item.getKey(), switch (item.getKey()) {
                    case "init" -> producer.init(600_000);
                    case "add" -> producer.add("any");
                    case "produce" -> producer.produce("any");
                    case "offset commit" -> producer.commitOffset(producer.name, 1);
                    default -> producer.end(item.getKey().equals("commit"));
                });
            }
            Transcript.recordStep(step.getKey(), responses);
        }
    }

    private TxnProducer inState(String name, int protocol, String state) throws Exception {
        TxnProducer producer = new TxnProducer(name, protocol, state.equals("timed out") ? 4_000 : 600_000);
        if (!state.equals("new")) {
            producer.begin("any");
        }
        switch (state) {
            case "committed", "aborted" -> producer.end(state.equals("committed"));
            case "replaced" -> new TxnProducer(name, protocol, 600_000);
            default -> { }
        }
        return producer;
    }

    private void reads() throws Exception {
        TxnProducer first = new TxnProducer("one", 1, 600_000), second = new TxnProducer("two", 2, 600_000);
        first.begin("read");
        second.begin("read");
        fetch("both open", 0);
        second.end(false);
        second.awaitMarkers();
        fetch("the second transaction is aborted", 0);
        first.end(true);
        first.awaitMarkers();
        first.begin("read");
        fetch("the first transaction is committed, a third is open", 0);
        cluster.killAndRestart();
        first.awaitMarkers();
        fetch("after a kill", 0);
        Transcript.recordStep("the producer continues", List.of(first.produce("read"), first.end(false), first.awaitMarkers().state()));
        fetch("from after the first abort", 3);
        List<String> records = new ArrayList<>();
        for (RecordBatch batch : FetchResponse.recordsOrFail(fetched("__transaction_state", Utils.abs("two".hashCode()) % 4, 0, 0)).batches()) {
            for (var record : batch) {
                ByteBuffer key = record.key(), value = record.value();
                if (new TransactionLogKey(new ByteBufferAccessor(key), key.getShort()).transactionalId().equals("two")) {
                    TransactionLogValue read = new TransactionLogValue(new ByteBufferAccessor(value), value.getShort());
                    records.add(read.toString().replaceAll("(Id|TimestampMs)=\\d+", "$1=N"));
                }
            }
        }
        Transcript.recordStep("__transaction_state", records);
    }

    private FetchResponseData.PartitionData fetched(String topic, int index, long from, int isolation) throws Exception {
        var partition = new FetchRequestData.FetchPartition().setPartition(index).setFetchOffset(from).setPartitionMaxBytes(1 << 20);
        var request = new FetchRequestData().setIsolationLevel((byte) isolation)
            .setTopics(List.of(new FetchRequestData.FetchTopic().setTopic(topic).setPartitions(List.of(partition))));
        return ((FetchResponse) call(request, 12)).data().responses().get(0).partitions().get(0);
    }

    private void fetch(String step, long from) throws Exception {
        List<String> lines = new ArrayList<>();
        for (int isolation : List.of(0, 1)) {
            var found = fetched("read", 0, from, isolation);
            var options = new ListOffsetsOptions(org.apache.kafka.common.IsolationLevel.forId((byte) isolation));
            var latest = cluster.admin.listOffsets(Map.of(new TopicPartition("read", 0), OffsetSpec.latest()), options).all().get();
            Object aborted = found.abortedTransactions() == null ? null : found.abortedTransactions().stream().map(item -> item.firstOffset()).toList();
            lines.add("isolation " + isolation + ": latest " + latest.values().iterator().next().offset() + ", stable " + found.lastStableOffset()
                + " of " + found.highWatermark() + ", aborted " + aborted);
            for (RecordBatch batch : FetchResponse.recordsOrFail(found).batches()) {
                batch.ensureValid();
                Object kind = batch.isControlBatch() ? EndTransactionMarker.deserialize(batch.iterator().next()).controlType() : "records";
                lines.add(batch.baseOffset() + ": " + kind + ", epoch " + batch.producerEpoch() + ", sequence " + batch.baseSequence() + ", " + batch.sizeInBytes() + " bytes");
            }
        }
        Transcript.recordStep(step, lines);
    }

    private void offsetCommits() throws Exception {
        Callable<String> committedOffsets = () -> {
            List<String> both = new ArrayList<>();
            for (boolean stable : List.of(false, true)) {
                var topic = new OffsetFetchRequestData.OffsetFetchRequestTopic().setName("any").setPartitionIndexes(List.of(0));
                var request = new OffsetFetchRequestData().setGroupId("shared").setRequireStable(stable).setTopics(List.of(topic));
                var found = ((OffsetFetchResponse) call(request, 7)).data().topics().get(0).partitions().get(0);
                both.add(found.committedOffset() + " " + Errors.forCode(found.errorCode()));
            }
            return both.toString();
        };
        List<TxnProducer> producers = new ArrayList<>();
        for (int offset = 1; offset <= 4; offset++) {
            producers.add(new TxnProducer("mover-" + offset, 2, 600_000));
            Transcript.recordStep("a transaction commits offset " + offset, List.of(producers.get(offset - 1).commitOffset("shared", offset), committedOffsets.call()));
            if (offset == 1) {
                cluster.commit("shared", new TopicPartition("any", 0), 10);
            }
        }
        cluster.killAndRestart();
        for (int offset : List.of(1, 3, 4, 2)) {
            TxnProducer producer = producers.get(offset - 1);
            Transcript.recordStep("the transaction with offset " + offset + " ends", List.of(producer.end(offset != 4), producer.awaitMarkers().state(), committedOffsets.call()));
        }
    }

    private void invalidRequests() throws Exception {
        TxnProducer producer = new TxnProducer("odd", 1, 600_000);
        Transcript.recordStep("timeouts of 0 and one day", List.of(producer.init(0), producer.init(86_400_000)));
        Transcript.recordStep("an unknown topic", producer.add("any", "none"));
        producer.begin("any");
        SimpleRecord record = new SimpleRecord(new byte[1]);
        Transcript.recordStep("a non-transactional batch inside a transaction", producer.send("any", "odd", MemoryRecords.withIdempotentRecords(Compression.NONE, producer.id, producer.epoch, 1, record)));
        Transcript.recordStep("no transactional id", producer.send("any", null, producer.batch()));
        Transcript.recordStep("another producer's transactional id", producer.send("read", "first", producer.batch()));
        Transcript.recordStep("another producer's transactional id, on a partition of the transaction", producer.send("any", "first", producer.batch()));
        Transcript.recordStep("a non-transactional batch on another partition", producer.send("read", null, MemoryRecords.withIdempotentRecords(Compression.NONE, producer.id, (short) 99, 0, record)));
        Transcript.recordStep("a marker", producer.send("any", "odd",
            MemoryRecords.withEndTransactionMarker(producer.id, producer.epoch, new EndTransactionMarker(ControlRecordType.COMMIT, 0))));
        cluster.create("brief", 1, "");
        producer.add("brief");
        cluster.admin.deleteTopics(List.of("brief")).all().get();
        Transcript.recordStep("a topic is deleted meanwhile", List.of(producer.end(true), producer.awaitMarkers().state()));
        producer.id++;
        Transcript.recordStep("another producer id", List.of(producer.add("any"), producer.produce("any"), producer.end(true), producer.init(1000)));
    }

    private void tools() throws Exception {
        TxnProducer producer = new TxnProducer("hangs", 2, 600_000);
        producer.begin("hung");
        for (String line : List.of("list", "list --transactional-id-pattern h.*s", "list --transactional-id-pattern ang", "list --transactional-id-pattern (",
                "list --duration-filter 500000", "describe --transactional-id hangs", "describe-producers --topic hung --partition 0",
                "find-hanging --topic hung --max-transaction-timeout 0", "abort --topic hung --partition 0 --start-offset 5",
                "abort --topic hung --partition 0 --start-offset 0", "describe-producers --topic hung --partition 0",
                "forceTerminateTransaction --transactionalId hangs", "describe --transactional-id hangs")) {
            List<String> printed = tool.run("transactions", List.of(("--bootstrap-server " + cluster.bootstrap + " " + line).split(" ")));
            Transcript.recordStep("transactions " + line, printed.stream().map(item -> item.replaceAll("\\s+", " ")
                .replaceAll("^((?:hangs|first) 1) \\d+", "$1 ID").replaceAll("^1 hangs \\d+", "1 hangs ID").replaceAll("^\\d+(?= \\d)", "ID").replaceAll("\\d{13}( \\d+(?= hung))?", "TIME")).sorted().toList());
        }
    }

    /** Sends a request, and retries while the response has a retriable error. */
    private AbstractResponse call(ApiMessage request, int version) throws Exception {
        AbstractResponse[] response = {null};
        Set<Errors> retriable = Set.of(Errors.CONCURRENT_TRANSACTIONS, Errors.COORDINATOR_LOAD_IN_PROGRESS, Errors.NOT_COORDINATOR,
            Errors.COORDINATOR_NOT_AVAILABLE, Errors.NOT_LEADER_OR_FOLLOWER, Errors.NOT_ENOUGH_REPLICAS);
        eventually(() -> {
            var bytes = MessageUtil.toByteBufferAccessor(request, (short) version);
            response[0] = cluster.call(AbstractRequest.parseRequest(ApiKeys.forId(request.apiKey()), (short) version, bytes).request);
            assertTrue(Collections.disjoint(response[0].errorCounts().keySet(), retriable), response[0].toString());
        });
        return response[0];
    }

    private String codes(ApiMessage request, int version) throws Exception {
        return String.join(" ", call(request, version).errorCounts().keySet().stream().map(Errors::name).sorted().toList());
    }

    /** A producer that keeps its first epoch unless the test assigns another. */
    private final class TxnProducer {
        final String name;
        final boolean isProtocolV2;
        long id = -1;
        short epoch = -1;
        int sequence;

        TxnProducer(String name, int protocol, int timeoutMs) throws Exception {
            this.name = name;
            isProtocolV2 = protocol == 2;
            init(timeoutMs);
        }

        String init(int timeoutMs) throws Exception {
            var request = new InitProducerIdRequestData().setTransactionalId(name).setTransactionTimeoutMs(timeoutMs).setProducerId(id).setProducerEpoch(epoch);
            var response = ((InitProducerIdResponse) call(request, 4)).data();
            if (id < 0) {
                id = response.producerId();
                epoch = response.producerEpoch();
            }
            return Errors.forCode(response.errorCode()) + " " + response.producerEpoch();
        }

        void begin(String topic) throws Exception {
            if (!isProtocolV2) {
                add(topic);
            }
            produce(topic);
        }

        String add(String... topics) throws Exception {
            List<TopicPartition> partitions = Arrays.stream(topics).map(topic -> new TopicPartition(topic, 0)).toList();
            return codes(AddPartitionsToTxnRequest.Builder.forClient(name, id, epoch, partitions).build((short) 3).data(), 3);
        }

        MemoryRecords batch() {
            return MemoryRecords.withTransactionalRecords(Compression.NONE, id, epoch, sequence, new SimpleRecord(System.currentTimeMillis(), new byte[1]));
        }

        String produce(String topic) throws Exception {
            String result = send(topic, name, batch());
            sequence++;
            return result;
        }

        String send(String topic, String transactionalId, MemoryRecords records) throws Exception {
            var request = new ProduceRequestData().setTransactionalId(transactionalId).setAcks((short) -1).setTimeoutMs(60_000);
            request.topicData().add(new ProduceRequestData.TopicProduceData().setName(topic)
                .setPartitionData(List.of(new ProduceRequestData.PartitionProduceData().setRecords(records))));
            return codes(request, isProtocolV2 ? 12 : 10);
        }

        String commitOffset(String group, long offset) throws Exception {
            var partition = new TxnOffsetCommitRequestData.TxnOffsetCommitRequestPartition().setCommittedOffset(offset);
            return codes(new TxnOffsetCommitRequestData().setTransactionalId(name).setGroupId(group).setProducerId(id).setProducerEpoch(epoch)
                .setTopics(List.of(new TxnOffsetCommitRequestData.TxnOffsetCommitRequestTopic().setName("any").setPartitions(List.of(partition)))), isProtocolV2 ? 5 : 4);
        }

        String end(boolean commits) throws Exception {
            var request = new EndTxnRequestData().setTransactionalId(name).setProducerId(id).setProducerEpoch(epoch).setCommitted(commits);
            var response = ((EndTxnResponse) call(request, isProtocolV2 ? 5 : 4)).data();
            return Errors.forCode(response.errorCode()) + " " + response.producerEpoch();
        }

        /** Waits until no transaction markers are pending, and returns the transaction's description. */
        TransactionDescription awaitMarkers() throws Exception {
            TransactionDescription[] response = {null};
            eventually(() -> {
                response[0] = cluster.admin.describeTransactions(List.of(name)).description(name).get();
                assertTrue(!response[0].state().name().startsWith("PREPARE"), "markers are missing");
            });
            return response[0];
        }
    }
}

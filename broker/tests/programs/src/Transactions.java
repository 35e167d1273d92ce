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

/** Every request of a transactional producer in every state, in both protocols; what readers get; and the operator's tools. */
final class Transactions {
    private static final List<String> STATES = List.of("timed out", "new", "open", "committed", "aborted", "replaced");
    private static final List<String> REQUESTS = List.of("init", "add", "produce", "position", "commit", "abort");

    private final Cluster cluster;
    private final Tool tool = new Tool();

    Transactions(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        for (String topic : List.of("any", "read", "hung")) {
            cluster.create(topic, 1, "");
        }
        cluster.commit("first", new TopicPartition("any", 0), 0);
        cluster.admin.fenceProducers(List.of("first")).all().get();
        check("the operator's tools", this::tools);
        check("what readers get", this::reads);
        check("positions", this::positions);
        check("what no producer sends", this::oddities);
        check("each request in each state", this::table);
    }

    private void table() throws Exception {
        Map<String, Map<String, Writer>> all = new LinkedHashMap<>();
        for (String state : STATES) {
            for (int protocol : List.of(1, 2)) {
                // With the epoch that it had before, or the one that the coordinator has now.
                for (String epoch : List.of("old", "present")) {
                    String step = state + ", protocol " + protocol + ", " + epoch + " epoch";
                    for (String request : REQUESTS) {
                        all.computeIfAbsent(step, key -> new LinkedHashMap<>()).put(request, inState(step + request, protocol, state));
                    }
                }
            }
        }
        for (var step : all.entrySet()) {
            Map<String, String> answers = new LinkedHashMap<>();
            for (var each : step.getValue().entrySet()) {
                Writer writer = each.getValue();
                eventually(() -> that(!step.getKey().startsWith("timed") || writer.settled().state() == TransactionState.COMPLETE_ABORT, "still open"));
                short present = (short) writer.settled().producerEpoch();
                if (step.getKey().contains("present") && present != writer.epoch) {
                    writer.epoch = present;
                    writer.sequence = 0;
                }
                answers.put(each.getKey(), switch (each.getKey()) {
                    case "init" -> writer.init(600_000);
                    case "add" -> writer.add("any");
                    case "produce" -> writer.produce("any");
                    case "position" -> writer.position(writer.name, 1);
                    default -> writer.end(each.getKey().equals("commit"));
                });
            }
            Transcript.say(step.getKey(), answers);
        }
    }

    private Writer inState(String name, int protocol, String state) throws Exception {
        Writer writer = new Writer(name, protocol, state.equals("timed out") ? 4_000 : 600_000);
        if (!state.equals("new")) {
            writer.begin("any");
        }
        switch (state) {
            case "committed", "aborted" -> writer.end(state.equals("committed"));
            case "replaced" -> new Writer(name, protocol, 600_000);
            default -> { }
        }
        return writer;
    }

    private void reads() throws Exception {
        Writer first = new Writer("one", 1, 600_000), second = new Writer("two", 2, 600_000);
        first.begin("read");
        second.begin("read");
        fetch("both open", 0);
        second.end(false);
        second.settled();
        fetch("the later is aborted", 0);
        first.end(true);
        first.settled();
        first.begin("read");
        fetch("the earlier is committed, another open", 0);
        cluster.killAndStart();
        first.settled();
        fetch("after a kill", 0);
        Transcript.say("it goes on", List.of(first.produce("read"), first.end(false), first.settled().state()));
        fetch("from behind the first abort", 3);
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
        Transcript.say("__transaction_state", records);
    }

    private FetchResponseData.PartitionData fetched(String topic, int index, long from, int isolation) throws Exception {
        var partition = new FetchRequestData.FetchPartition().setPartition(index).setFetchOffset(from).setPartitionMaxBytes(1 << 20);
        var asked = new FetchRequestData().setIsolationLevel((byte) isolation)
            .setTopics(List.of(new FetchRequestData.FetchTopic().setTopic(topic).setPartitions(List.of(partition))));
        return ((FetchResponse) call(asked, 12)).data().responses().get(0).partitions().get(0);
    }

    private void fetch(String step, long from) throws Exception {
        List<String> lines = new ArrayList<>();
        for (int isolation : List.of(0, 1)) {
            var found = fetched("read", 0, from, isolation);
            var options = new ListOffsetsOptions(org.apache.kafka.common.IsolationLevel.forId((byte) isolation));
            var latest = cluster.admin.listOffsets(Map.of(new TopicPartition("read", 0), OffsetSpec.latest()), options).all().get();
            Object aborted = found.abortedTransactions() == null ? null : found.abortedTransactions().stream().map(each -> each.firstOffset()).toList();
            lines.add("isolation " + isolation + ": latest " + latest.values().iterator().next().offset() + ", stable " + found.lastStableOffset()
                + " of " + found.highWatermark() + ", aborted " + aborted);
            for (RecordBatch batch : FetchResponse.recordsOrFail(found).batches()) {
                batch.ensureValid();
                Object kind = batch.isControlBatch() ? EndTransactionMarker.deserialize(batch.iterator().next()).controlType() : "records";
                lines.add(batch.baseOffset() + ": " + kind + ", epoch " + batch.producerEpoch() + ", sequence " + batch.baseSequence() + ", " + batch.sizeInBytes() + " bytes");
            }
        }
        Transcript.say(step, lines);
    }

    private void positions() throws Exception {
        Callable<String> position = () -> {
            List<String> both = new ArrayList<>();
            for (boolean stable : List.of(false, true)) {
                var topic = new OffsetFetchRequestData.OffsetFetchRequestTopic().setName("any").setPartitionIndexes(List.of(0));
                var asked = new OffsetFetchRequestData().setGroupId("shared").setRequireStable(stable).setTopics(List.of(topic));
                var found = ((OffsetFetchResponse) call(asked, 7)).data().topics().get(0).partitions().get(0);
                both.add(found.committedOffset() + " " + Errors.forCode(found.errorCode()));
            }
            return both.toString();
        };
        List<Writer> writers = new ArrayList<>();
        for (int offset = 1; offset <= 4; offset++) {
            writers.add(new Writer("mover-" + offset, 2, 600_000));
            Transcript.say("a transaction has position " + offset, List.of(writers.get(offset - 1).position("shared", offset), position.call()));
            if (offset == 1) {
                cluster.commit("shared", new TopicPartition("any", 0), 10);
            }
        }
        cluster.killAndStart();
        for (int offset : List.of(1, 3, 4, 2)) {
            Writer writer = writers.get(offset - 1);
            Transcript.say("that of " + offset + " ends", List.of(writer.end(offset != 4), writer.settled().state(), position.call()));
        }
    }

    private void oddities() throws Exception {
        Writer writer = new Writer("odd", 1, 600_000);
        Transcript.say("time-outs of 0 and a day", List.of(writer.init(0), writer.init(86_400_000)));
        Transcript.say("a topic that is not there", writer.add("any", "none"));
        writer.begin("any");
        SimpleRecord record = new SimpleRecord(new byte[1]);
        Transcript.say("a plain batch inside", writer.send("any", "odd", MemoryRecords.withIdempotentRecords(Compression.NONE, writer.id, writer.epoch, 1, record)));
        Transcript.say("no transactional id", writer.send("any", null, writer.batch()));
        Transcript.say("another's transactional id", writer.send("read", "first", writer.batch()));
        Transcript.say("another's transactional id, where it is open", writer.send("any", "first", writer.batch()));
        Transcript.say("a plain batch elsewhere", writer.send("read", null, MemoryRecords.withIdempotentRecords(Compression.NONE, writer.id, (short) 99, 0, record)));
        Transcript.say("a marker", writer.send("any", "odd",
            MemoryRecords.withEndTransactionMarker(writer.id, writer.epoch, new EndTransactionMarker(ControlRecordType.COMMIT, 0))));
        cluster.create("brief", 1, "");
        writer.add("brief");
        cluster.admin.deleteTopics(List.of("brief")).all().get();
        Transcript.say("a topic is deleted meanwhile", List.of(writer.end(true), writer.settled().state()));
        writer.id++;
        Transcript.say("another producer id", List.of(writer.add("any"), writer.produce("any"), writer.end(true), writer.init(1000)));
    }

    private void tools() throws Exception {
        Writer writer = new Writer("hangs", 2, 600_000);
        writer.begin("hung");
        for (String line : List.of("list", "list --transactional-id-pattern h.*s", "list --transactional-id-pattern ang", "list --transactional-id-pattern (",
                "list --duration-filter 500000", "describe --transactional-id hangs", "describe-producers --topic hung --partition 0",
                "find-hanging --topic hung --max-transaction-timeout 0", "abort --topic hung --partition 0 --start-offset 5",
                "abort --topic hung --partition 0 --start-offset 0", "describe-producers --topic hung --partition 0",
                "forceTerminateTransaction --transactionalId hangs", "describe --transactional-id hangs")) {
            List<String> printed = tool.run("transactions", List.of(("--bootstrap-server " + cluster.bootstrap + " " + line).split(" ")));
            Transcript.say("transactions " + line, printed.stream().map(each -> each.replaceAll("\\s+", " ")
                .replaceAll("^((?:hangs|first) 1) \\d+", "$1 ID").replaceAll("^1 hangs \\d+", "1 hangs ID").replaceAll("^\\d+(?= \\d)", "ID").replaceAll("\\d{13}( \\d+(?= hung))?", "TIME")).sorted().toList());
        }
    }

    /** Until the answer is no "not yet". */
    private AbstractResponse call(ApiMessage asked, int version) throws Exception {
        AbstractResponse[] answer = {null};
        Set<Errors> passing = Set.of(Errors.CONCURRENT_TRANSACTIONS, Errors.COORDINATOR_LOAD_IN_PROGRESS, Errors.NOT_COORDINATOR,
            Errors.COORDINATOR_NOT_AVAILABLE, Errors.NOT_LEADER_OR_FOLLOWER, Errors.NOT_ENOUGH_REPLICAS);
        eventually(() -> {
            var bytes = MessageUtil.toByteBufferAccessor(asked, (short) version);
            answer[0] = cluster.call(AbstractRequest.parseRequest(ApiKeys.forId(asked.apiKey()), (short) version, bytes).request);
            that(Collections.disjoint(answer[0].errorCounts().keySet(), passing), answer[0].toString());
        });
        return answer[0];
    }

    private String codes(ApiMessage asked, int version) throws Exception {
        return String.join(" ", call(asked, version).errorCounts().keySet().stream().map(Errors::name).sorted().toList());
    }

    /** A producer that keeps its first epoch, unless it is given another. */
    private final class Writer {
        final String name;
        final boolean isSecond;
        long id = -1;
        short epoch = -1;
        int sequence;

        Writer(String name, int protocol, int timeoutMs) throws Exception {
            this.name = name;
            isSecond = protocol == 2;
            init(timeoutMs);
        }

        String init(int timeoutMs) throws Exception {
            var asked = new InitProducerIdRequestData().setTransactionalId(name).setTransactionTimeoutMs(timeoutMs).setProducerId(id).setProducerEpoch(epoch);
            var given = ((InitProducerIdResponse) call(asked, 4)).data();
            if (id < 0) {
                id = given.producerId();
                epoch = given.producerEpoch();
            }
            return Errors.forCode(given.errorCode()) + " " + given.producerEpoch();
        }

        void begin(String topic) throws Exception {
            if (!isSecond) {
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
            String said = send(topic, name, batch());
            sequence++;
            return said;
        }

        String send(String topic, String transactionalId, MemoryRecords records) throws Exception {
            var asked = new ProduceRequestData().setTransactionalId(transactionalId).setAcks((short) -1).setTimeoutMs(60_000);
            asked.topicData().add(new ProduceRequestData.TopicProduceData().setName(topic)
                .setPartitionData(List.of(new ProduceRequestData.PartitionProduceData().setRecords(records))));
            return codes(asked, isSecond ? 12 : 10);
        }

        String position(String group, long offset) throws Exception {
            var partition = new TxnOffsetCommitRequestData.TxnOffsetCommitRequestPartition().setCommittedOffset(offset);
            return codes(new TxnOffsetCommitRequestData().setTransactionalId(name).setGroupId(group).setProducerId(id).setProducerEpoch(epoch)
                .setTopics(List.of(new TxnOffsetCommitRequestData.TxnOffsetCommitRequestTopic().setName("any").setPartitions(List.of(partition)))), isSecond ? 5 : 4);
        }

        String end(boolean commits) throws Exception {
            var asked = new EndTxnRequestData().setTransactionalId(name).setProducerId(id).setProducerEpoch(epoch).setCommitted(commits);
            var told = ((EndTxnResponse) call(asked, isSecond ? 5 : 4)).data();
            return Errors.forCode(told.errorCode()) + " " + told.producerEpoch();
        }

        /** When no markers are on their way. */
        TransactionDescription settled() throws Exception {
            TransactionDescription[] told = {null};
            eventually(() -> {
                told[0] = cluster.admin.describeTransactions(List.of(name)).description(name).get();
                that(!told[0].state().name().startsWith("PREPARE"), "markers are missing");
            });
            return told[0];
        }
    }
}

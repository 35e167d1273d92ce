package programs;

import static org.apache.kafka.common.acl.AclPermissionType.*;
import static org.apache.kafka.common.protocol.ApiKeys.*;

import java.nio.file.*;
import java.time.Duration;
import java.util.*;
import java.util.regex.*;
import java.util.stream.*;

import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.message.ApiVersionsResponseData;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.resource.*;
import org.apache.kafka.security.authorizer.AclEntry;

/**
 * Every request of rights.txt, on one connection whose rights change: with what its line says and with one less, which is checked here;
 * and with no right, with each alone, and with all but each, which is written down.
 */
final class Rights {
    private static final Pattern REFUSAL = Pattern.compile("\\b(?:partitionE|e)rrorCode=(29|30|31|53)\\b");
    private static final Pattern OPERATIONS = Pattern.compile("\\w*uthorizedOperations=\\d+");
    /** Of the cluster its name, of the others how theirs begin. */
    private static final Map<String, String> NAMES =
        new TreeMap<>(Map.of("TOPIC", "t-", "GROUP", "g-", "TRANSACTIONAL_ID", "x-", "CLUSTER", "kafka-cluster"));
    private static final String PASSES = "passes";

    private record Line(String name, ApiKeys api, int[] versions, List<String> needs, String request, String shown, String only) {}

    private final Cluster cluster;
    private final Talk ann = new Talk();
    private final ApiVersionsResponseData.ApiVersionCollection spoken = ((ApiVersionsResponseData) ann.ask(API_VERSIONS, 0, "")).apiKeys();
    private Uuid id;
    private Uuid doomedId;
    private int names;

    Rights(Cluster cluster) throws Exception {
        this.cluster = cluster;
    }

    void run() throws Exception {
        List<Line> lines = Files.readAllLines(Path.of(Main.told("sources"), "rights.txt")).stream()
            .filter(text -> !text.isEmpty() && !text.startsWith("#")).map(this::line).toList();
        List<String> faults = new ArrayList<>();
        for (var api : spoken) {
            if (Main.told("broker").equals("corelane") && lines.stream().noneMatch(line -> line.api.id == api.apiKey())) {
                faults.add(ApiKeys.forId(api.apiKey()) + " has no line");
            }
        }
        prepare();
        List<Line> asked = lines.stream().filter(line -> line.versions.length > 0).toList();
        checkNeeds(asked.stream().filter(line -> line.only == null || line.only.equals(Main.told("broker"))).toList(), faults);
        Map<Line, List<String>> said = new HashMap<>();
        survey(asked, said, ALLOW, List.of());
        survey(asked, said, DENY, NAMES.keySet().stream().map(type -> type + " ALL").toList());
        for (Line line : lines) {
            Transcript.say(line.name, said.getOrDefault(line, List.of("not spoken")));
        }
        operations();
        if (!faults.isEmpty()) {
            throw new AssertionError("rights.txt:\n" + String.join("\n", faults));
        }
    }

    private Line line(String text) {
        List<String> parts = Arrays.stream(text.split("\\|", -1)).map(String::strip).toList();
        Map<String, String> more = parts.stream().skip(3).map(part -> part.split(" ")).collect(Collectors.toMap(two -> two[0], two -> two[1]));
        ApiKeys api = ApiKeys.valueOf(parts.get(0).split(" ")[0]);
        IntStream versions = speaks(api) && speaks(ApiKeys.valueOf(more.getOrDefault("with", api.name())))
            ? IntStream.rangeClosed(Math.max(api.oldestVersion(), spoken.find(api.id).minVersion()), spoken.find(api.id).maxVersion())
            : IntStream.empty();
        Matcher range = Pattern.compile("(\\d+)-(\\d+)").matcher(parts.get(0));
        if (range.find()) {
            versions = versions.filter(each -> each >= Integer.parseInt(range.group(1)) && each <= Integer.parseInt(range.group(2)));
        }
        List<String> needs = parts.get(1).isEmpty() ? List.of() : List.of(parts.get(1).split(", "));
        return new Line(parts.get(0), api, versions.toArray(), needs, parts.get(2), more.getOrDefault("shows", ""), more.get("only"));
    }

    private boolean speaks(ApiKeys api) {
        return spoken.find(api.id) != null;
    }

    /** The member and the transaction stay until the program ends. */
    private void prepare() throws Exception {
        id = create("t-one");
        cluster.settle();
        cluster.consumer("group.id=g-one").commitSync(Map.of(new TopicPartition("t-one", 0), new OffsetAndMetadata(4711)));
        if (speaks(CONSUMER_GROUP_DESCRIBE)) {
            var member = cluster.consumer("group.id=g-new group.protocol=consumer max.poll.interval.ms=900000");
            member.subscribe(List.of("t-one"));
            while (member.assignment().isEmpty()) {
                member.poll(Duration.ofMillis(20));
            }
        }
        if (speaks(END_TXN)) {
            var producer = cluster.producer("transactional.id=x-open transaction.timeout.ms=900000");
            producer.initTransactions();
            producer.beginTransaction();
            producer.send(new ProducerRecord<>("t-one", "open")).get();
        }
    }

    private Uuid create(String topic) throws Exception {
        return cluster.admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).topicId(topic).get();
    }

    private void checkNeeds(List<Line> lines, List<String> faults) throws Exception {
        for (var alike : lines.stream().collect(Collectors.groupingBy(Line::needs)).entrySet()) {
            for (String missing : Stream.concat(Stream.of(""), alike.getKey().stream()).toList()) {
                List<String> rights = alike.getKey().stream().filter(right -> !right.equals(missing)).toList();
                give(acls(rights, ALLOW));
                for (Line line : alike.getValue()) {
                    String outcome = outcome(line);
                    if (missing.isEmpty() ? !outcome.equals(PASSES) : outcome.contains(PASSES)) {
                        faults.add(line.name + " with " + rights + ": " + outcome);
                    }
                }
            }
        }
    }

    /** What comes of each line with some rights, and each further ACL that changes it. */
    private void survey(List<Line> lines, Map<Line, List<String>> said, AclPermissionType further, List<String> rights) throws Exception {
        Map<Line, String> usual = new HashMap<>();
        give(acls(rights, ALLOW));
        for (Line line : lines) {
            usual.put(line, outcome(line));
            said.computeIfAbsent(line, any -> new ArrayList<>()).add((rights.isEmpty() ? "no right: " : "all rights: ") + usual.get(line));
        }
        for (String type : NAMES.keySet()) {
            Set<AclOperation> operations = new TreeSet<>(AclEntry.supportedOperations(ResourceType.valueOf(type)));
            // Kafka does not list it for the cluster, and asks for it there.
            operations.add(AclOperation.DELETE);
            for (AclOperation operation : operations) {
                String right = type + " " + operation;
                give(Stream.concat(acls(rights, ALLOW), acls(List.of(right), further)));
                for (Line line : lines) {
                    String outcome = outcome(line);
                    if (!outcome.equals(usual.get(line))) {
                        said.get(line).add("but " + right + ": " + outcome);
                    }
                }
            }
        }
    }

    /** What answers tell of rights (KIP-430). */
    private void operations() throws Exception {
        for (String some : List.of("TOPIC READ,GROUP READ,CLUSTER CREATE", "TOPIC ALL,GROUP ALL,CLUSTER ALL",
            "TOPIC WRITE,TOPIC ALTER_CONFIGS,GROUP DELETE,CLUSTER ALTER")) {
            give(acls(List.of(some.split(",")), ALLOW));
            String answers = List.of(
                ann.ask(METADATA, 10, "topics:[{name:'t-one'}], include_topic_authorized_operations:true, include_cluster_authorized_operations:true"),
                ann.ask(DESCRIBE_TOPIC_PARTITIONS, 0, "topics:[{name:'t-one'}]"),
                ann.ask(DESCRIBE_GROUPS, 5, "groups:['g-one'], include_authorized_operations:true"),
                ann.ask(DESCRIBE_CLUSTER, 1, "include_cluster_authorized_operations:true")).toString();
            Transcript.say("operations with " + some, OPERATIONS.matcher(answers).results().map(MatchResult::group).toList());
        }
    }

    private static Stream<AclBinding> acls(List<String> rights, AclPermissionType permission) {
        return rights.stream().map(right -> right.split(" ")).map(words -> new AclBinding(
            new ResourcePattern(ResourceType.valueOf(words[0]), NAMES.get(words[0]), words[0].equals("CLUSTER") ? PatternType.LITERAL : PatternType.PREFIXED),
            new AccessControlEntry("User:ann", "*", AclOperation.valueOf(words[1]), permission)));
    }

    /** These and no others. Only Kafka is waited for: Corelane answers when they hold. */
    private void give(Stream<AclBinding> acls) throws Exception {
        Set<AclBinding> wanted = acls.collect(Collectors.toSet());
        cluster.admin.deleteAcls(List.of(AclBindingFilter.ANY)).all().get();
        await(Set.of());
        cluster.admin.createAcls(wanted).all().get();
        await(wanted);
    }

    private void await(Set<AclBinding> wanted) throws Exception {
        while (Main.told("broker").equals("kafka") && !wanted.equals(Set.copyOf(cluster.admin.describeAcls(AclBindingFilter.ANY).values().get()))) {
            Thread.sleep(2);
        }
    }

    /** Of all versions: the codes of refusals, and whether the text is hidden. */
    private String outcome(Line line) throws Exception {
        if (line.api == SASL_HANDSHAKE || line.api == SASL_AUTHENTICATE) {
            try (Talk again = new Talk()) {
                // Who is not in is closed.
                again.ask(DESCRIBE_CLUSTER, 0, "");
                return PASSES;
            }
        }
        Set<String> outcomes = new TreeSet<>();
        for (int version : line.versions) {
            boolean deletes = line.request.contains("$DOOMED");
            if (deletes && doomedId == null) {
                doomedId = create("t-doomed");
            }
            String answer = ann.ask(line.api, version, line.request.replace("$ID", "'" + id + "'").replace("$NEW", "'t-" + names++ + "'")
                .replace("$DOOMED_ID", "'" + doomedId + "'").replace("$DOOMED", "'t-doomed'")).toString();
            String codes = REFUSAL.matcher(answer).results().map(found -> found.group(1)).distinct().sorted().collect(Collectors.joining(" "));
            String outcome = (codes + (answer.contains(line.shown) ? "" : " hidden")).strip();
            outcomes.add(outcome.isEmpty() ? PASSES : outcome);
            if (deletes && outcome.isEmpty()) {
                doomedId = null;
            }
        }
        return String.join(" or ", outcomes);
    }
}

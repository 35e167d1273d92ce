package programs;

import static org.apache.kafka.common.acl.AclPermissionType.*;
import static org.apache.kafka.common.protocol.ApiKeys.*;

import java.nio.file.*;
import java.time.Duration;
import java.util.*;
import java.util.regex.*;
import java.util.stream.*;

import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.message.ApiVersionsResponseData;
import org.apache.kafka.common.message.StreamsGroupHeartbeatRequestData;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.StreamsGroupHeartbeatRequest;
import org.apache.kafka.common.resource.*;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.security.authorizer.AclEntry;

/**
 * Sends every request of permissions.txt on one connection while its ACLs change.
 *
 * <p>It asserts that the listed permissions are sufficient and that each is necessary. It also records the
 * outcome with no permissions, with each permission alone, with all permissions, and with each one denied.
 */
final class Permissions {
    private static final Pattern AUTHORIZATION_ERROR = Pattern.compile("\\b(?:partitionE|e)rrorCode=(29|30|31|53)\\b");
    private static final Pattern OPERATIONS = Pattern.compile("\\w*uthorizedOperations=\\d+");
    /** The ACL resource name for each type: a literal for the cluster, and a prefix for the others. */
    private static final Map<String, String> NAMES =
        new TreeMap<>(Map.of("TOPIC", "t-", "GROUP", "g-", "TRANSACTIONAL_ID", "x-", "CLUSTER", "kafka-cluster"));
    private static final String PASSES = "passes";

    private record RequestSpec(String name, ApiKeys api, int[] versions, List<String> needs, String request, String shown, String only) {}

    private final Cluster cluster;
    private final RawClient ann = new RawClient();
    private final ApiVersionsResponseData.ApiVersionCollection supported = ((ApiVersionsResponseData) ann.call(API_VERSIONS, 0, "")).apiKeys();
    private Uuid id;
    private Uuid disposableId;
    private int names;

    Permissions(Cluster cluster) throws Exception {
        this.cluster = cluster;
    }

    void run() throws Exception {
        List<RequestSpec> lines = Files.readAllLines(Path.of(Main.property("sources"), "permissions.txt")).stream()
            .filter(text -> !text.isEmpty() && !text.startsWith("#")).map(this::line).toList();
        List<String> failures = new ArrayList<>();
        for (var api : supported) {
            if (Main.property("broker").equals("corelane") && lines.stream().noneMatch(line -> line.api.id == api.apiKey())) {
                failures.add(ApiKeys.forId(api.apiKey()) + " has no line in permissions.txt");
            }
        }
        prepare();
        List<RequestSpec> applicable = lines.stream().filter(line -> line.versions.length > 0).toList();
        checkNeeds(applicable.stream().filter(line -> line.only == null || line.only.equals(Main.property("broker"))).toList(), failures);
        Map<RequestSpec, List<String>> outcomes = new HashMap<>();
        survey(applicable, outcomes, ALLOW, List.of());
        survey(applicable, outcomes, DENY, NAMES.keySet().stream().map(type -> type + " ALL").toList());
        for (RequestSpec line : lines) {
            Transcript.recordStep(line.name, outcomes.getOrDefault(line, List.of("unsupported")));
        }
        operations();
        if (!failures.isEmpty()) {
            throw new AssertionError("permissions.txt:\n" + String.join("\n", failures));
        }
    }

    private RequestSpec line(String text) {
        List<String> parts = Arrays.stream(text.split("\\|", -1)).map(String::strip).toList();
        Map<String, String> options = parts.stream().skip(3).map(part -> part.split(" ")).collect(Collectors.toMap(pair -> pair[0], pair -> pair[1]));
        ApiKeys api = ApiKeys.valueOf(parts.get(0).split(" ")[0]);
        IntStream versions = supports(api) && supports(ApiKeys.valueOf(options.getOrDefault("with", api.name())))
            ? IntStream.rangeClosed(Math.max(api.oldestVersion(), supported.find(api.id).minVersion()), supported.find(api.id).maxVersion())
            : IntStream.empty();
        Matcher range = Pattern.compile("(\\d+)-(\\d+)").matcher(parts.get(0));
        if (range.find()) {
            versions = versions.filter(item -> item >= Integer.parseInt(range.group(1)) && item <= Integer.parseInt(range.group(2)));
        }
        List<String> needs = parts.get(1).isEmpty() ? List.of() : List.of(parts.get(1).split(", "));
        return new RequestSpec(parts.get(0), api, versions.toArray(), needs, parts.get(2), options.getOrDefault("shows", ""), options.get("only"));
    }

    private boolean supports(ApiKeys api) {
        return supported.find(api.id) != null;
    }

    /** Creates the fixtures. The group member and the open transaction last until the program exits. */
    private void prepare() throws Exception {
        id = create("t-one");
        cluster.settle();
        cluster.consumer("group.id=g-one").commitSync(Map.of(new TopicPartition("t-one", 0), new OffsetAndMetadata(4711)));
        if (supports(SHARE_GROUP_DESCRIBE)) {
            Map<String, Object> settings = Map.of("bootstrap.servers", cluster.bootstrap, "group.id", "g-share", "max.poll.interval.ms", 900000);
            var member = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
            member.subscribe(List.of("t-one"));
            Checks.eventually(() -> {
                member.poll(Duration.ofMillis(100));
                var group = cluster.admin.describeShareGroups(List.of("g-share")).describedGroups().get("g-share");
                Checks.assertTrue(group.toCompletionStage().toCompletableFuture().handle((found, error) -> String.valueOf(found)).get().contains("t-one"), "no partitions for g-share");
            });
            cluster.admin.alterShareGroupOffsets("g-reset", Map.of(new TopicPartition("t-one", 0), 0L)).all().get();
        }
        if (supports(CONSUMER_GROUP_DESCRIBE)) {
            var member = cluster.consumer("group.id=g-new group.protocol=consumer max.poll.interval.ms=900000");
            member.subscribe(List.of("t-one"));
            while (member.assignment().isEmpty()) {
                member.poll(Duration.ofMillis(20));
            }
        }
        if (supports(STREAMS_GROUP_DESCRIBE)) {
            var subtopology = new StreamsGroupHeartbeatRequestData.Subtopology().setSubtopologyId("0").setSourceTopics(List.of("t-one"));
            var join = new StreamsGroupHeartbeatRequestData().setGroupId("g-streams").setMemberId("m").setProcessId("p")
                .setRebalanceTimeoutMs(9000).setActiveTasks(List.of()).setStandbyTasks(List.of()).setWarmupTasks(List.of())
                .setTopology(new StreamsGroupHeartbeatRequestData.Topology().setSubtopologies(List.of(subtopology)));
            Checks.eventually(() -> Checks.assertEquals(Set.of(Errors.NONE),
                cluster.call(new StreamsGroupHeartbeatRequest.Builder(join).build()).errorCounts().keySet(), "joining g-streams"));
        }
        if (supports(END_TXN)) {
            var producer = cluster.producer("transactional.id=x-open transaction.timeout.ms=900000");
            producer.initTransactions();
            producer.beginTransaction();
            producer.send(new ProducerRecord<>("t-one", "open")).get();
        }
    }

    private Uuid create(String topic) throws Exception {
        return cluster.admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).topicId(topic).get();
    }

    /** Checks that each request succeeds with its listed permissions and fails without any one of them. */
    private void checkNeeds(List<RequestSpec> lines, List<String> failures) throws Exception {
        for (var group : lines.stream().collect(Collectors.groupingBy(RequestSpec::needs)).entrySet()) {
            for (String missing : Stream.concat(Stream.of(""), group.getKey().stream()).toList()) {
                List<String> permissions = group.getKey().stream().filter(permission -> !permission.equals(missing)).toList();
                setAcls(acls(permissions, ALLOW));
                for (RequestSpec line : group.getValue()) {
                    String outcome = outcome(line);
                    if (missing.isEmpty() ? !outcome.equals(PASSES) : outcome.contains(PASSES)) {
                        failures.add(line.name + " with " + permissions + ": " + outcome);
                    }
                }
            }
        }
    }

    /** Records each request's outcome with the given permissions, and every additional ACL that changes it. */
    private void survey(List<RequestSpec> lines, Map<RequestSpec, List<String>> outcomes, AclPermissionType extraType, List<String> permissions) throws Exception {
        Map<RequestSpec, String> baseline = new HashMap<>();
        setAcls(acls(permissions, ALLOW));
        for (RequestSpec line : lines) {
            baseline.put(line, outcome(line));
            outcomes.computeIfAbsent(line, any -> new ArrayList<>()).add((permissions.isEmpty() ? "no permissions: " : "all permissions: ") + baseline.get(line));
        }
        for (String type : NAMES.keySet()) {
            Set<AclOperation> operations = new TreeSet<>(AclEntry.supportedOperations(ResourceType.valueOf(type)));
            // Kafka checks Delete on the cluster, although it does not list that as a supported operation.
            // Elsewhere, allowing it implies Describe, whereas denying it has no effect and is rejected.
            if (type.equals("CLUSTER") || extraType == ALLOW) {
                operations.add(AclOperation.DELETE);
            }
            for (AclOperation operation : operations) {
                String permission = type + " " + operation;
                setAcls(Stream.concat(acls(permissions, ALLOW), acls(List.of(permission), extraType)));
                for (RequestSpec line : lines) {
                    String outcome = outcome(line);
                    if (!outcome.equals(baseline.get(line))) {
                        outcomes.get(line).add("except " + permission + ": " + outcome);
                    }
                }
            }
        }
    }

    /** Records the authorized operations that responses report (KIP-430). */
    private void operations() throws Exception {
        for (String granted : List.of("TOPIC READ,GROUP READ,CLUSTER CREATE", "TOPIC ALL,GROUP ALL,CLUSTER ALL",
            "TOPIC WRITE,TOPIC ALTER_CONFIGS,GROUP DELETE,CLUSTER ALTER")) {
            setAcls(acls(List.of(granted.split(",")), ALLOW));
            String responses = List.of(
                ann.call(METADATA, 10, "topics:[{name:'t-one'}], include_topic_authorized_operations:true, include_cluster_authorized_operations:true"),
                ann.call(DESCRIBE_TOPIC_PARTITIONS, 0, "topics:[{name:'t-one'}]"),
                ann.call(DESCRIBE_GROUPS, 5, "groups:['g-one'], include_authorized_operations:true"),
                ann.call(DESCRIBE_CLUSTER, 1, "include_cluster_authorized_operations:true")).toString();
            Transcript.recordStep("operations with " + granted, OPERATIONS.matcher(responses).results().map(MatchResult::group).toList());
        }
    }

    private static Stream<AclBinding> acls(List<String> permissions, AclPermissionType permissionType) {
        return permissions.stream().map(permission -> permission.split(" ")).map(args -> new AclBinding(
            new ResourcePattern(ResourceType.valueOf(args[0]), NAMES.get(args[0]), args[0].equals("CLUSTER") ? PatternType.LITERAL : PatternType.PREFIXED),
            new AccessControlEntry("User:ann", "*", AclOperation.valueOf(args[1]), permissionType)));
    }

    /** Replaces all ACLs. Only Kafka needs a wait, because Corelane applies ACLs before it responds. */
    private void setAcls(Stream<AclBinding> acls) throws Exception {
        Set<AclBinding> expected = acls.collect(Collectors.toSet());
        cluster.admin.deleteAcls(List.of(AclBindingFilter.ANY)).all().get();
        await(Set.of());
        cluster.admin.createAcls(expected).all().get();
        await(expected);
    }

    private void await(Set<AclBinding> expected) throws Exception {
        while (Main.property("broker").equals("kafka") && !expected.equals(Set.copyOf(cluster.admin.describeAcls(AclBindingFilter.ANY).values().get()))) {
            Thread.sleep(2);
        }
    }

    /**
     * Sends a request in all its versions. Returns the authorization error codes, and whether data was
     * hidden.
     */
    private String outcome(RequestSpec line) throws Exception {
        if (line.api == SASL_HANDSHAKE || line.api == SASL_AUTHENTICATE) {
            try (RawClient fresh = new RawClient()) {
                // The broker closes the connection unless authentication succeeded.
                fresh.call(DESCRIBE_CLUSTER, 0, "");
                return PASSES;
            }
        }
        Set<String> outcomes = new TreeSet<>();
        for (int version : line.versions) {
            boolean deletes = line.request.contains("$DISPOSABLE");
            if (deletes && disposableId == null) {
                disposableId = create("t-disposable");
            }
            String response = ann.call(line.api, version, line.request.replace("$ID", "'" + id + "'").replace("$NEW", "'t-" + names++ + "'")
                .replace("$DISPOSABLE_ID", "'" + disposableId + "'").replace("$DISPOSABLE", "'t-disposable'")).toString();
            String codes = AUTHORIZATION_ERROR.matcher(response).results().map(found -> found.group(1)).distinct().sorted().collect(Collectors.joining(" "));
            String outcome = (codes + (response.contains(line.shown) ? "" : " hidden")).strip();
            outcomes.add(outcome.isEmpty() ? PASSES : outcome);
            if (deletes && outcome.isEmpty()) {
                disposableId = null;
            }
        }
        return String.join(" or ", outcomes);
    }
}

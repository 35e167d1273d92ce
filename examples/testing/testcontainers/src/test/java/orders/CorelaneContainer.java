package orders;

import com.github.dockerjava.api.command.InspectContainerResponse;
import com.github.dockerjava.api.model.PortBinding;
import com.github.dockerjava.api.model.Ports;
import java.util.Arrays;
import org.testcontainers.containers.GenericContainer;
import org.testcontainers.containers.wait.strategy.Wait;
import org.testcontainers.images.builder.Transferable;

/**
 * A broker in a container. Kafka and RocketMQ clients reconnect to the address that the broker advertises, and Docker
 * maps the ports only when the container starts. The broker therefore waits for a file with those addresses.
 */
public class CorelaneContainer extends GenericContainer<CorelaneContainer> {
    public static final int KAFKA = 9092, AMQP = 5672, MANAGEMENT = 15672, MQTT = 1883, STOMP = 61613, ROCKETMQ = 9876;
    private static final String FILE = "/tmp/advertised.properties";

    public CorelaneContainer(String image) {
        super(image);
        withExposedPorts(KAFKA, AMQP, MANAGEMENT, MQTT, STOMP, ROCKETMQ);
        // Kafka and RocketMQ clients need no login, so the ports are published on loopback.
        withEnv("CORELANE_UNRESTRICTED_ACCESS", "all");
        withCreateContainerCmdModifier(command -> command.getHostConfig().withPortBindings(
            Arrays.stream(command.getExposedPorts())
                .map(port -> new PortBinding(Ports.Binding.bindIp("127.0.0.1"), port))
                .toArray(PortBinding[]::new)));
        withEnv("CORELANE_LISTENERS", "PLAINTEXT://:" + KAFKA);
        withEnv("CORELANE_ENABLE", "amqp,mqtt,stomp,rocketmq");
        withEnv("CORELANE_BOOTSTRAP_USER_NAME", "guest");
        withEnv("CORELANE_BOOTSTRAP_USER_PASSWORD", "guest");
        withEnv("CORELANE_CORES", "1");
        withEnv("CORELANE_CORES_PIN", "false");
        withEnv("CORELANE_GROUP_INITIAL_REBALANCE_DELAY_MS", "0");
        withCreateContainerCmdModifier(command -> command.withEntrypoint("sh"));
        withCommand("-c", "until [ -s " + FILE + " ]; do sleep 0.05; done; exec corelane --config " + FILE);
        waitingFor(Wait.forLogMessage(".*is ready on.*", 1));
    }

    /** Returns the host:port at which the tests reach a port of the container. */
    public String address(int port) {
        return getHost() + ":" + getMappedPort(port);
    }

    @Override
    protected void containerIsStarting(InspectContainerResponse container) {
        String listeners = "PLAINTEXT://" + address(KAFKA) + ",ROCKETMQ://" + address(ROCKETMQ);
        copyFileToContainer(Transferable.of("advertised.listeners=" + listeners), FILE);
    }
}

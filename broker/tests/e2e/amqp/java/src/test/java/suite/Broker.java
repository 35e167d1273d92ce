package suite;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.rabbitmq.client.ConnectionFactory;
import java.io.FileInputStream;
import java.io.IOException;
import java.net.Socket;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** The broker that the runner's environment variables describe, and helpers that wait for it. */
final class Broker {
    /** How long anything may take before a test fails. It is generous because machines can be busy. */
    static final long TIMEOUT_MS = 30_000;

    static final String HOST = System.getenv("AMQP_HOST");
    static final int PORT = Integer.parseInt(System.getenv("AMQP_PORT"));
    static final String USER = System.getenv("AMQP_USER");
    static final String PASSWORD = System.getenv("AMQP_PASSWORD");
    static final boolean USES_TLS = System.getenv("AMQP_URL").startsWith("amqps:");

    private Broker() {}

    /** Returns a name that no other test uses. */
    static String unique() {
        return "java-" + UUID.randomUUID();
    }

    static ConnectionFactory connectionFactory() throws Exception {
        var factory = new ConnectionFactory();
        factory.setHost(HOST);
        factory.setPort(PORT);
        factory.setUsername(USER);
        factory.setPassword(PASSWORD);
        // Spring has its own recovery.
        factory.setAutomaticRecoveryEnabled(false);
        if (USES_TLS) {
            factory.useSslProtocol(sslContext());
            factory.enableHostnameVerification();
        }
        return factory;
    }

    /** Returns a context that trusts CA_FILE, or else the system's authorities. */
    static SSLContext sslContext() throws Exception {
        String file = System.getenv("CA_FILE");
        if (file == null) {
            return SSLContext.getDefault();
        }
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null);
        try (var input = new FileInputStream(file)) {
            store.setCertificateEntry("authority", CertificateFactory.getInstance("X.509").generateCertificate(input));
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }

    /** Sends a command to the runner's CONTROL_PORT, and waits until it has taken effect. */
    static void control(String command) throws IOException {
        try (var socket = new Socket(HOST, Integer.parseInt(System.getenv("CONTROL_PORT")))) {
            socket.getOutputStream().write((command + "\n").getBytes(UTF_8));
            assertEquals("ok\n", new String(socket.getInputStream().readAllBytes(), UTF_8), command);
        }
    }

    static <T> T take(BlockingQueue<T> queue) throws InterruptedException {
        T item = queue.poll(TIMEOUT_MS, TimeUnit.MILLISECONDS);
        assertNotNull(item, "nothing arrived in time");
        return item;
    }

    static void eventually(String what, Callable<Boolean> condition) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(TIMEOUT_MS);
        while (!condition.call()) {
            assertTrue(System.nanoTime() < deadline, "timed out waiting for " + what);
            Thread.sleep(50);
        }
    }
}

import com.alibaba.fastjson2.JSON;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import org.apache.commons.lang3.reflect.FieldUtils;
import org.apache.rocketmq.proxy.ProxyStartup;
import org.apache.rocketmq.proxy.config.ConfigurationManager;
import org.apache.rocketmq.proxy.grpc.GrpcServerBuilder;
import org.apache.rocketmq.proxy.grpc.v2.GrpcMessagingApplication;
import org.apache.rocketmq.proxy.service.cert.TlsCertificateManager;

/**
 * Runs the gRPC service of Apache's proxy on one address.
 *
 * <p>The proxy's own main class always listens on all interfaces, and also serves the remoting protocol on a second
 * port. The arguments are the configuration file, the host and, optionally, the file with the proxy's key.
 */
public class Proxy extends ProxyStartup {
    public static void main(String[] arguments) {
        try {
            initConfiguration(parseCommandLineArgument(new String[] {"-pc", arguments[0]}));
            if (arguments.length > 2) {
                useKey(Path.of(arguments[2]));
            }
            serve(arguments[1]);
        } catch (Exception failure) {
            failure.printStackTrace();
            System.err.println("cannot start the proxy: " + failure);
            // The creation of this topic is the proxy's first request, so it fails for any problem with the broker.
            if (failure.toString().contains("create system broadcast topic")) {
                System.err.println("check that Corelane is running at --name-servers, with the name in --cluster. "
                    + "A secured broker also needs --broker-ca, --key-file and the proxy's grants.");
            }
            System.exit(1);
        }
    }

    /** Sets the key in memory, which keeps it out of the configuration file and the command line. */
    private static void useKey(Path file) throws Exception {
        var keys = new Properties();
        try (var reader = Files.newBufferedReader(file)) {
            keys.load(reader);
        }
        String name = keys.stringPropertyNames().stream().findAny().orElse("");
        if (keys.size() != 1 || keys.getProperty(name).isBlank()) {
            throw new IllegalArgumentException(file + " must have exactly one line ACCESS_KEY=SECRET_KEY");
        }
        var key = Map.of("accessKey", name, "secretKey", keys.getProperty(name).strip());
        ConfigurationManager.getAuthConfig().setInnerClientAuthenticationCredentials(JSON.toJSONString(key));
    }

    private static void serve(String host) throws Exception {
        var config = ConfigurationManager.getProxyConfig();
        int port = config.getGrpcServerPort();
        var processor = createMessagingProcessor();
        var service = GrpcMessagingApplication.create(processor);
        var certificates = new TlsCertificateManager();
        var builder = GrpcServerBuilder.newBuilder(createServerExecutor(), port, certificates)
            .addService(service)
            .configInterceptor()
            .shutdownTime(config.getGrpcShutdownTimeSeconds(), TimeUnit.SECONDS);
        var transport = FieldUtils.readField(builder, "serverBuilder", true);
        FieldUtils.writeField(transport, "listenAddresses", List.of(new InetSocketAddress(host, port)), true);
        var server = builder.build();

        processor.start();
        certificates.start();
        service.start();
        server.start();
        Runtime.getRuntime().addShutdownHook(new Thread(new FutureTask<>(() -> {
            server.shutdown();
            service.shutdown();
            processor.shutdown();
            return null;
        })));
        System.out.println("the proxy is ready on " + host + ":" + port);
    }
}

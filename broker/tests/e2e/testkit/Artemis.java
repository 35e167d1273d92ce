import java.io.File;
import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.ActiveMQServers;
import org.apache.activemq.artemis.core.server.JournalType;

/** Runs ActiveMQ Artemis, which accepts any password. The arguments are its AMQP address and its directory. */
public class Artemis {
    public static void main(String[] arguments) throws Exception {
        var configuration = new ConfigurationImpl();
        configuration.setBrokerInstance(new File(arguments[1]));
        configuration.addAcceptorConfiguration("amqp", "tcp://" + arguments[0] + "?protocols=AMQP");
        configuration.setSecurityEnabled(false).setJMXManagementEnabled(false).setMaxDiskUsage(-1);
        configuration.setJournalType(JournalType.NIO).setJournalDatasync(false);
        ActiveMQServers.newActiveMQServer(configuration).start();
        System.out.println("Artemis is ready");
        Thread.currentThread().join();
    }
}

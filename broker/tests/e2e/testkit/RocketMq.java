import org.apache.commons.lang3.reflect.FieldUtils;
import org.apache.rocketmq.broker.BrokerStartup;
import org.apache.rocketmq.namesrv.NamesrvStartup;
import org.apache.rocketmq.store.DefaultMessageStore;
import org.apache.rocketmq.store.ha.DefaultHAService;

/** Runs a name server and a broker. The arguments are their two configuration files. */
public class RocketMq {
    public static void main(String[] files) throws Exception {
        NamesrvStartup.main0(new String[] {"-c", files[0]});
        var broker = BrokerStartup.createBrokerController(new String[] {"-c", files[1]});
        // The replication service ignores bindAddress and would listen on all interfaces.
        var withoutListener = new DefaultHAService() {
            @Override
            public void start() {}
        };
        withoutListener.init((DefaultMessageStore) broker.getMessageStore());
        FieldUtils.writeField(broker.getMessageStore(), "haService", withoutListener, true);
        broker.start();
        System.out.println("RocketMQ is ready");
    }
}

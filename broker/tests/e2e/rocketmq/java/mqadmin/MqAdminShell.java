import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.reflect.Field;
import java.util.List;
import org.apache.rocketmq.tools.command.MQAdminStartup;

/** Runs mqadmin once for each line of tab-separated arguments, so that many commands share one JVM. */
public class MqAdminShell {
    public static void main(String[] arguments) throws Exception {
        System.setErr(System.out);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            MQAdminStartup.main(line.split("\t"));
            // Some commands keep a client that they have closed. The next run creates new commands.
            for (Field field : MQAdminStartup.class.getDeclaredFields()) {
                if (field.getType() == List.class) {
                    field.setAccessible(true);
                    ((List<?>) field.get(null)).clear();
                }
            }
            System.out.println("\nEND OF COMMAND");
        }
        System.exit(0);
    }
}

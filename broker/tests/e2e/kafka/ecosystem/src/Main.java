package programs;

import java.io.PrintStream;

/** Runs one program against one broker, in its own working directory. The {@code run} script starts it. */
public final class Main {
    public static void main(String[] arguments) {
        PrintStream out = Checks.OUT;
        int status = 0;
        try {
            Cluster cluster = new Cluster(property("bootstrap"));
            switch (arguments[0]) {
                case "compacted" -> new Compacted(cluster).run();
                case "heartbeats" -> new Heartbeats(cluster).run();
                case "groups" -> new Groups(cluster).run();
                case "share-groups" -> new ShareGroups(cluster).run();
                case "registry" -> new Registry(cluster).run();
                case "consoles" -> new Consoles(cluster).run();
                case "tools" -> new Tools(cluster).run();
                case "transactions" -> new Transactions(cluster).run();
                case "exactly-once" -> new Streams(cluster).runExactlyOnce();
                case "acls" -> new Acls(cluster).run();
                case "permissions" -> new Permissions(cluster).run();
                case "verifiable" -> new Verifiable(cluster).run();
                case "connect" -> new Connect(cluster).run();
                case "streams" -> new Streams(cluster).run();
                case "streams-groups" -> new StreamsGroups(cluster).run();
                case "streams-groups-eos" -> new StreamsGroups(cluster).runExactlyOnce();
                case "mirror" -> new Mirror(new Cluster(property("source")), cluster).run();
                default -> throw new IllegalArgumentException(arguments[0]);
            }
        } catch (Throwable cause) {
            out.print("FAIL ");
            cause.printStackTrace(out);
            status = 1;
        }
        ChildJvm.killAll();
        out.flush();
        Runtime.getRuntime().halt(status);
    }

    /** Returns a parameter that the {@code run} script passed as a system property. */
    static String property(String name) {
        return System.getProperty("programs." + name);
    }
}

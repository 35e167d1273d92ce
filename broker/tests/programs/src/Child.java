package programs;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;

/** A program in a JVM of its own, which can be killed. */
final class Child {
    private static final List<Child> RUNNING = new ArrayList<>();
    private final Process process;
    private final Path log;

    Child(String name, String... mainAndArguments) throws IOException {
        List<String> command = new ArrayList<>(List.of("java", "-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-Djava.io.tmpdir=" + new File("").getAbsolutePath(),
            "-cp", System.getProperty("java.class.path")));
        command.addAll(List.of(mainAndArguments));
        log = Path.of(name + ".log");
        process = new ProcessBuilder(command).redirectErrorStream(true).redirectOutput(log.toFile()).start();
        RUNNING.add(this);
    }

    List<String> lines() throws IOException {
        return Files.readAllLines(log);
    }

    /** A program that gets by with errors in its log has not run unchanged. */
    void loggedNoError() throws IOException {
        Checks.same(List.of(), lines().stream().filter(line -> line.contains("] ERROR ")).toList(), "errors in " + log);
    }

    /** SIGKILL. */
    void kill() {
        RUNNING.remove(this);
        process.destroyForcibly().onExit().join();
    }

    static void killAll() {
        List.copyOf(RUNNING).forEach(Child::kill);
    }

    static void allAlive() throws IOException {
        for (Child child : RUNNING) {
            if (!child.process.isAlive()) {
                List<String> said = child.lines().stream().filter(line -> !line.startsWith("\t")).toList();
                throw new IllegalStateException("ended by itself, see " + child.log + ":\n"
                    + String.join("\n", said.subList(Math.max(0, said.size() - 8), said.size())));
            }
        }
    }
}

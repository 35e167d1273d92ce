package programs;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;

/** A program that runs in its own JVM, so that it can be killed. */
final class ChildJvm {
    private static final List<ChildJvm> RUNNING = new ArrayList<>();
    private final Process process;
    private final Path log;

    ChildJvm(String name, String... mainAndArguments) throws IOException {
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

    /** Asserts that the program logged no errors. Succeeding despite errors does not count as compatible. */
    void assertNoErrorsLogged() throws IOException {
        Checks.assertEquals(List.of(), lines().stream().filter(line -> line.contains("] ERROR ")).toList(), "errors in " + log);
    }

    /** Kills the process with SIGKILL. */
    void kill() {
        RUNNING.remove(this);
        process.destroyForcibly().onExit().join();
    }

    static void killAll() {
        List.copyOf(RUNNING).forEach(ChildJvm::kill);
    }

    static void assertAllAlive() throws IOException {
        for (ChildJvm child : RUNNING) {
            if (!child.process.isAlive()) {
                List<String> output = child.lines().stream().filter(line -> !line.startsWith("\t")).toList();
                throw new IllegalStateException("exited unexpectedly, see " + child.log + ":\n"
                    + String.join("\n", output.subList(Math.max(0, output.size() - 8), output.size())));
            }
        }
    }
}

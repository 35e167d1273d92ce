package programs;

import java.io.PrintStream;
import java.util.Objects;

/** Assertions and named checks. The first failing check ends the program. */
final class Checks {
    interface Body {
        void run() throws Exception;
    }

    /** The original standard output, saved before {@link ToolRunner} replaces it. */
    static final PrintStream OUT = System.out;
    /** The timeout for all waits, long enough for a heavily loaded machine. */
    static final long WAIT_MS_MAX = 120_000;

    static void check(String name, Body body) throws Exception {
        long startMs = System.currentTimeMillis();
        try {
            body.run();
        } catch (Exception | AssertionError cause) {
            throw new Exception(name, cause);
        }
        OUT.printf("ok   %s (%d ms)%n", name, System.currentTimeMillis() - startMs);
    }

    static void assertTrue(boolean condition, String message) {
        if (!condition) {
            throw new AssertionError(message);
        }
    }

    static void assertEquals(Object expected, Object actual, String what) {
        if (Objects.equals(expected, actual)) {
            return;
        }
        String left = String.valueOf(expected), right = String.valueOf(actual);
        int equal = 0;
        while (equal < Math.min(left.length(), right.length()) && left.charAt(equal) == right.charAt(equal)) {
            equal++;
        }
        throw new AssertionError(what + ": expected " + around(left, equal) + ", got " + around(right, equal));
    }

    /** Retries {@code body} until it throws no AssertionError. Any other exception fails immediately. */
    static void eventually(Body body) throws Exception {
        long deadline = System.currentTimeMillis() + WAIT_MS_MAX;
        for (long pause = 20; ; pause = Math.min(pause * 2, 1000)) {
            try {
                body.run();
                return;
            } catch (AssertionError notYet) {
                ChildJvm.assertAllAlive();
                if (System.currentTimeMillis() > deadline) {
                    throw notYet;
                }
            }
            Thread.sleep(pause);
        }
    }

    /** Asserts a condition that waiting cannot fix, so {@link #eventually} does not retry it. */
    static void assertInvariant(boolean condition, String message) {
        if (!condition) {
            throw new IllegalStateException(message);
        }
    }

    private static String around(String text, int position) {
        int from = Math.max(0, position - 150), to = Math.min(text.length(), position + 250);
        return (from > 0 ? "..." : "") + text.substring(from, to) + (to < text.length() ? "..." : "");
    }
}

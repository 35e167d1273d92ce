package programs;

import java.io.PrintStream;
import java.util.Objects;

/** Named checks, one after another; the first that fails ends the program. */
final class Checks {
    interface Body {
        void run() throws Exception;
    }

    /** Taken before the tools get a System.out of their own. */
    static final PrintStream OUT = System.out;
    /** Generous, for a machine that is busy with other things. */
    static final long WAIT_MS_MAX = 120_000;

    static void check(String name, Body body) throws Exception {
        long begun = System.currentTimeMillis();
        try {
            body.run();
        } catch (Exception | AssertionError cause) {
            throw new Exception(name, cause);
        }
        OUT.printf("ok   %s (%d ms)%n", name, System.currentTimeMillis() - begun);
    }

    static void that(boolean condition, String message) {
        if (!condition) {
            throw new AssertionError(message);
        }
    }

    static void same(Object expected, Object got, String what) {
        if (Objects.equals(expected, got)) {
            return;
        }
        String left = String.valueOf(expected), right = String.valueOf(got);
        int equal = 0;
        while (equal < Math.min(left.length(), right.length()) && left.charAt(equal) == right.charAt(equal)) {
            equal++;
        }
        throw new AssertionError(what + ": expected " + around(left, equal) + ", got " + around(right, equal));
    }

    /** Tries until no AssertionError comes. Any other failure is final. */
    static void eventually(Body body) throws Exception {
        long end = System.currentTimeMillis() + WAIT_MS_MAX;
        for (long pause = 20; ; pause = Math.min(pause * 2, 1000)) {
            try {
                body.run();
                return;
            } catch (AssertionError notYet) {
                Child.allAlive();
                if (System.currentTimeMillis() > end) {
                    throw notYet;
                }
            }
            Thread.sleep(pause);
        }
    }

    /** What no waiting can mend. */
    static void always(boolean condition, String message) {
        if (!condition) {
            throw new IllegalStateException(message);
        }
    }

    private static String around(String text, int position) {
        int from = Math.max(0, position - 150), to = Math.min(text.length(), position + 250);
        return (from > 0 ? "..." : "") + text.substring(from, to) + (to < text.length() ? "..." : "");
    }
}

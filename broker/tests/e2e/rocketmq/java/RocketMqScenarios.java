import java.util.concurrent.Callable;

/** The assertions that the client and Spring scenarios share. */
abstract class RocketMqScenarios extends Scenarios {
    /** Apache RocketMQ rounds timers down to a second. */
    static final int TIMER_TOLERANCE_MS = IS_REFERENCE ? 1000 : 0;

    static void assertNotBefore(long dueMs) {
        long earlyMs = dueMs - now();
        assertTrue(earlyMs <= TIMER_TOLERANCE_MS, "delivered " + earlyMs + " ms early");
    }

    /** Asserts that {@code call} fails because of a response with this code. */
    static void assertRejected(int code, Callable<?> call) {
        try {
            throw new AssertionError("expected code " + code + ", got " + call.call());
        } catch (Exception failure) {
            for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
                if (cause.toString().contains("CODE: " + code + " ")) {
                    return;
                }
            }
            throw new AssertionError("expected code " + code, failure);
        }
    }
}

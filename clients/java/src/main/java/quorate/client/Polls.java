package quorate.client;

import java.util.function.Supplier;
import quorate.client.Api.FlowStatus;

/** The parts of long polling that the feeds and {@link Client#flowResult} share. */
final class Polls {
  /** A poll is short, because a frozen instance shows only when its response is overdue. */
  static final long WAIT_MILLIS = 5000;

  private Polls() {}

  static boolean isFinished(FlowStatus flow) {
    return switch (flow.state()) {
      case COMPLETED, FAILED, KILLED, GONE -> true;
      default -> false;
    };
  }

  /** Repeats an idempotent call during an outage that is longer than the call timeout. */
  static <T> T retry(Scope scope, double deadline, Supplier<T> call) {
    while (true) {
      try {
        return call.get();
      } catch (RejectedException | TimedOutException error) {
        boolean isPermanent = error instanceof RejectedException rejected && !rejected.retryable();
        if (isPermanent || Transport.now() >= deadline) {
          throw error;
        }
      }
      scope.sleep(Transport.MIN_BACKOFF);
    }
  }
}

package quorate.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.reflect.TypeToken;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.StringJoiner;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;
import quorate.client.Api.ErrorBody;
import quorate.client.Api.ErrorCode;
import quorate.client.Api.Hello;

/**
 * Sends calls, retries them and fails over. Keep it in step with Python's {@code _transport.py} and
 * TypeScript's {@code transport.ts}. Times are in seconds, as doubles, so that a deadline can be
 * infinite and cannot overflow.
 */
final class Transport {
  static final double MIN_BACKOFF = 0.05;
  private static final double MAX_BACKOFF = 2;

  /** After this time without a response, the next call starts with {@code hello}. */
  private static final double SESSION_IDLE_TIMEOUT = 1;

  /** The node limits long polls to this time. */
  private static final double MAX_WAIT = 30;

  private static final Route HELLO = new Route("hello", "GET", "/api/v1/hello", "url", true);
  private static final TypeToken<ErrorBody> ERROR_BODY = TypeToken.get(ErrorBody.class);

  /** An operation. The encoding of its arguments is "url", "json" or "binary". */
  record Route(String name, String verb, String path, String encoding, boolean idempotent) {}

  /** The path and query of a request, and its body or null. */
  private record Message(Route route, String target, byte[] body) {}

  /** An attempt got no response from the node. */
  private static final class ResponseLost extends Exception {
    private static final long serialVersionUID = 1;

    ResponseLost(String message, Throwable cause) {
      super(message, cause);
    }
  }

  /** The address in use. A failover replaces the object, so concurrent calls fail over once. */
  private static final class Session {
    final int index;
    volatile long incarnation;
    volatile double validUntil = Double.NEGATIVE_INFINITY;

    Session(int index) {
      this.index = index;
    }
  }

  private final List<String> addresses;
  private final Supplier<String> authorization;
  private final double callTimeout;
  private final double attemptTimeout;
  private final HttpClient http;
  private final AtomicReference<Session> current = new AtomicReference<>(new Session(0));

  Transport(
      List<String> addresses,
      Supplier<String> authorization,
      SSLContext tls,
      Duration callTimeout,
      Duration attemptTimeout) {
    this.addresses = addresses;
    this.authorization = authorization;
    this.callTimeout = seconds(callTimeout);
    this.attemptTimeout = seconds(attemptTimeout);
    // Otherwise, jdk.internal.httpclient.disableHostnameVerification would disable the check.
    SSLParameters parameters = tls.getDefaultSSLParameters();
    parameters.setEndpointIdentificationAlgorithm("HTTPS");
    // With HTTP/2, all calls would share one connection, which a timeout does not replace.
    http =
        HttpClient.newBuilder()
            .version(HttpClient.Version.HTTP_1_1)
            .proxy(HttpClient.Builder.NO_PROXY)
            .sslContext(tls)
            .sslParameters(parameters)
            .connectTimeout(attemptTimeout)
            .build();
  }

  /** Returns the time of a monotonic clock. */
  static double now() {
    return System.nanoTime() / 1e9;
  }

  static double seconds(Duration duration) {
    return duration.getSeconds() + duration.getNano() / 1e9;
  }

  /** Closes idle connections. Before Java 21, only the garbage collector can do that. */
  void close() {
    if (http instanceof AutoCloseable closeable) {
      try {
        closeable.close();
      } catch (Exception error) {
        throw new QuorateException("cannot close the connections", error);
      }
    }
  }

  /** Executes an operation. The request is a record, an empty map, or the bytes of an upload. */
  <T> T call(Scope scope, Route route, Object request, TypeToken<T> result) {
    byte[] upload = route.encoding().equals("binary") ? (byte[]) request : null;
    JsonObject arguments =
        upload == null ? Json.GSON.toJsonTree(request).getAsJsonObject() : new JsonObject();
    boolean isKeyedStart = route.name().equals("startFlow") && arguments.has("clientId");
    boolean idempotent = route.idempotent() || isKeyedStart;
    JsonElement waitMillis = arguments.get("waitMillis");
    double wait = waitMillis == null ? 0 : Math.min(waitMillis.getAsDouble() / 1000, MAX_WAIT);
    double deadline = now() + callTimeout + wait;
    double timeout = idempotent ? attemptTimeout : callTimeout;
    for (double backoff = MIN_BACKOFF; ; backoff = Math.min(backoff * 1.5, MAX_BACKOFF)) {
      Session session = current.get();
      String address = addresses.get(session.index);
      double started = now();
      boolean isSent = false;
      QuorateException failure;
      try {
        // A call that cannot be retried goes only to an instance that has just responded.
        if (!idempotent || started >= session.validUntil) {
          double until = Math.min(deadline, started + attemptTimeout);
          session.incarnation = hello(scope, address, until).incarnation();
        }
        HttpRequest attempt = prepare(address, encode(route, arguments, upload));
        scope.check();
        isSent = true;
        if (isKeyedStart && !arguments.has("incarnation")) {
          // With this, the node rejects a retry if a restore has erased the first attempt.
          arguments.add("incarnation", new Json.Unsigned().toJsonTree(session.incarnation));
        }
        double until = Math.min(deadline, now() + wait + timeout);
        T value = decode(route, send(scope, attempt, until), result);
        session.validUntil = now() + SESSION_IDLE_TIMEOUT;
        return value;
      } catch (RejectedException error) {
        boolean mayRetry = idempotent || !isSent;
        ErrorCode code = error.code();
        if (code == ErrorCode.NOT_READY) {
          failOver(session);
        }
        // An instance that is stopping may already have committed the call.
        boolean isInterrupted = code == ErrorCode.NOT_READY || code == ErrorCode.TIMED_OUT;
        if (code == ErrorCode.OUTCOME_UNKNOWN || (isInterrupted && !mayRetry)) {
          throw new OutcomeUnknownException(error.getMessage(), error);
        }
        if (!error.retryable() || !mayRetry) {
          throw error;
        }
        failure = error;
      } catch (ResponseLost error) {
        failOver(session);
        String message = route.name() + ": no response from " + address + ": " + error.getMessage();
        if (isSent && !idempotent) {
          throw mayHaveTakenEffect(message, error.getCause());
        }
        if (isSent && now() - started >= wait + timeout) {
          // The instance is frozen, or the call is slow and needs more time.
          timeout *= 2;
        }
        failure = new TimedOutException(message, error.getCause());
      } catch (QuorateException cancelled) {
        if (isSent && !idempotent) {
          throw mayHaveTakenEffect(route.name() + ": " + cancelled.getMessage(), cancelled);
        }
        throw cancelled;
      }
      if (now() + 2 * backoff >= deadline) {
        throw failure;
      }
      scope.sleep(backoff * ThreadLocalRandom.current().nextDouble(0.5, 1));
    }
  }

  private static OutcomeUnknownException mayHaveTakenEffect(String message, Throwable cause) {
    return new OutcomeUnknownException(message + "; it may have taken effect", cause);
  }

  private void failOver(Session failed) {
    current.compareAndSet(failed, new Session((failed.index + 1) % addresses.size()));
  }

  private Hello hello(Scope scope, String address, double until) throws ResponseLost {
    HttpRequest request = prepare(address, new Message(HELLO, HELLO.path(), null));
    HttpResponse<byte[]> response = send(scope, request, until);
    Hello hello = decode(HELLO, response, TypeToken.get(Hello.class));
    if (hello == null) {
      throw foreign(response);
    }
    return hello;
  }

  private static Message encode(Route route, JsonObject arguments, byte[] upload) {
    String path = route.path();
    JsonObject rest = new JsonObject();
    for (Map.Entry<String, JsonElement> argument : arguments.entrySet()) {
      String placeholder = "{" + argument.getKey() + "}";
      if (path.contains(placeholder)) {
        // The client id ".." must not become a relative path.
        path = path.replace(placeholder, escape(argument.getValue()).replace(".", "%2E"));
      } else {
        rest.add(argument.getKey(), argument.getValue());
      }
    }
    if (path.contains("{")) {
      throw new NullPointerException(route.name() + ": a required argument is null: " + path);
    }
    if (route.encoding().equals("json")) {
      return new Message(route, path, rest.toString().getBytes(UTF_8));
    }
    StringJoiner query = new StringJoiner("&", "?", "").setEmptyValue("");
    rest.entrySet().forEach(field -> query.add(field.getKey() + "=" + escape(field.getValue())));
    return new Message(route, path + query, upload);
  }

  private static String escape(JsonElement value) {
    return URLEncoder.encode(value.getAsString(), UTF_8).replace("+", "%20");
  }

  private HttpRequest prepare(String address, Message message) {
    HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(address + message.target()));
    if (message.body() == null) {
      request.method(message.route().verb(), BodyPublishers.noBody());
    } else {
      boolean isBinary = message.route().encoding().equals("binary");
      request.header("content-type", isBinary ? "application/octet-stream" : "application/json");
      request.method(message.route().verb(), sendOnce(message.body()));
    }
    String credentials = authorization.get();
    try {
      return request.header("authorization", credentials).build();
    } catch (IllegalArgumentException error) {
      // The original message quotes the header, so it must not become the cause.
      throw new IllegalArgumentException(
          "the token contains a line break or another invalid character");
    }
  }

  /**
   * Returns a body that fails if it is sent again. With the system property {@code
   * jdk.httpclient.enableAllMethodRetry}, the JDK would repeat a payment whose response was lost.
   */
  private static BodyPublisher sendOnce(byte[] body) {
    if (body.length == 0) {
      return BodyPublishers.noBody();
    }
    var unsent = new AtomicReference<InputStream>(new ByteArrayInputStream(body));
    BodyPublisher once = BodyPublishers.ofInputStream(() -> unsent.getAndSet(null));
    return BodyPublishers.fromPublisher(once, body.length);
  }

  private HttpResponse<byte[]> send(Scope scope, HttpRequest request, double until)
      throws ResponseLost {
    scope.check();
    // A request's own timeout ends with the response's headers, but an instance can freeze later.
    double timeout = Math.max(until - now(), MIN_BACKOFF);
    try {
      return scope.await(http.sendAsync(request, BodyHandlers.ofByteArray()), timeout);
    } catch (TimeoutException error) {
      throw new ResponseLost("timed out", null);
    } catch (ExecutionException error) {
      throw new ResponseLost(error.getCause().toString(), error.getCause());
    }
  }

  @SuppressWarnings("unchecked") // T is byte[] in the cast.
  private static <T> T decode(Route route, HttpResponse<byte[]> response, TypeToken<T> result)
      throws ResponseLost {
    int status = response.statusCode();
    if ((status == 202 || status == 204) && result.getRawType() == Void.class) {
      return null;
    }
    if (status == 200 && result.getRawType() == byte[].class) {
      return (T) response.body();
    }
    if (status / 100 == 2) {
      return parse(response, result);
    }
    // Other servers send errors with a code and a message too.
    if (!(parse(response, TypeToken.get(JsonElement.class)) instanceof JsonObject body
        && body.get("error") instanceof JsonObject error
        && error.has("retryable"))) {
      throw foreign(response);
    }
    throw new RejectedException(route.name(), parse(response, ERROR_BODY).error());
  }

  private static <T> T parse(HttpResponse<byte[]> response, TypeToken<T> type) throws ResponseLost {
    try {
      // Unlike Gson.fromJson, an adapter rejects an empty body and text without quotes.
      return Json.GSON.getAdapter(type).fromJson(new String(response.body(), UTF_8));
    } catch (IOException | RuntimeException error) {
      throw foreign(response);
    }
  }

  /** A proxy's error page does not show whether the node received the call. */
  private static ResponseLost foreign(HttpResponse<?> response) {
    return new ResponseLost("HTTP " + response.statusCode() + " from another server", null);
  }
}

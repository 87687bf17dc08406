// Lets the system tests use the Java client. `Driver` in `clients/driver.rs` has the protocol.

// The client's package gives access to its JSON mapping.
package quorate.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static quorate.client.Json.GSON;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.math.BigDecimal;
import java.nio.file.Path;
import java.security.KeyStore;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import quorate.client.Api.FlowHandle;
import quorate.client.Api.StartFlow;

final class Driver {
  private static final int THREADS = 16;

  private Client client;
  private Feed<?> feed;

  public static void main(String[] unused) throws Exception {
    var driver = new Driver();
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    var output = new PrintStream(System.out, true, UTF_8);
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      JsonArray call = GSON.fromJson(line, JsonArray.class);
      var reply = new JsonObject();
      try {
        Object result = driver.execute(call.get(0).getAsString(), call.get(1).getAsJsonObject());
        reply.add("Ok", GSON.toJsonTree(result));
      } catch (InvocationTargetException | ExecutionException wrapper) {
        reply.addProperty("Err", describe(wrapper.getCause()));
      } catch (Exception error) {
        reply.addProperty("Err", describe(error));
      }
      output.println(reply);
    }
  }

  /** Returns the class under its name in the other clients, and the messages that a log shows. */
  private static String describe(Throwable error) {
    String name = error.getClass().getSimpleName().replace("Exception", "Error");
    String text = name + ": " + error.getMessage();
    for (Throwable cause = error.getCause(); cause != null; cause = cause.getCause()) {
      text += "; " + cause.getMessage();
    }
    return text;
  }

  private Object execute(String method, JsonObject arguments) throws Exception {
    switch (method) {
      case "connect" -> client = connect(arguments);
      case "trackVault" -> feed = client.trackVault(text(arguments, "cursor"));
      case "watchFlows" -> feed = client.watchFlows();
      default -> {
        return evaluate(method, arguments);
      }
    }
    return null;
  }

  private Object evaluate(String method, JsonObject arguments) throws Exception {
    return switch (method) {
      case "next" -> feed.next();
      case "cursor" -> ((VaultFeed) feed).cursor();
      case "runFlow" -> {
        StartFlow start = GSON.fromJson(arguments, StartFlow.class);
        yield client.runFlow(start.flow(), start.arguments(), start.clientId());
      }
      case "flowResult" -> {
        FlowHandle handle = GSON.fromJson(arguments.get("handle"), FlowHandle.class);
        yield client.flowResult(handle, millis(arguments, "millis"));
      }
      case "uploadAttachment" ->
          client.uploadAttachment(GSON.fromJson(arguments.get("content"), byte[].class));
      case "openAttachment" -> unsigned(client.openAttachment(text(arguments, "id")));
      case "startFlowInThreads" -> startInThreads(GSON.fromJson(arguments, StartFlow.class));
      case "issueDecimal" -> {
        var amount = new BigDecimal(text(arguments, "amount"));
        yield client.runFlow("cash.Issue", Map.of("amount", amount, "currency", "CHF"), "decimal");
      }
      case "encodeArgument" -> {
        Map<String, ?> values = Map.of("value", sample(text(arguments, "sample")));
        yield GSON.toJsonTree(new StartFlow("any").withArguments(values));
      }
      case "endWait" -> endWait(text(arguments, "how"));
      default -> invoke(method, arguments);
    };
  }

  private record Holder(Map<String, ?> map, Object other) {}

  /** Returns a flow argument that JSON cannot describe. */
  @SuppressWarnings("serial")
  private static Object sample(String name) {
    class Local {}
    record LocalRecord(int number) {}
    List<Object> list = new ArrayList<>() {{ add(new BigDecimal("1E+3")); }};
    Map<String, Object> map = new HashMap<>() {{ put("list", list); }};
    return switch (name) {
      case "containers" -> new Object[] {map, new Holder(map, new LocalRecord(1))};
      case "anonymous" -> new Object() {};
      case "local" -> List.of(new Local());
      case "field" -> new Holder(null, new Object() {});
      default -> throw new IllegalArgumentException(name);
    };
  }

  private static Client connect(JsonObject options) throws Exception {
    Client.Builder builder =
        Client.builder()
            .addresses(List.of(GSON.fromJson(options.get("addresses"), String[].class)))
            .callTimeout(millis(options, "callTimeoutMillis"));
    if (text(options, "password") != null) {
      builder.password(text(options, "user"), text(options, "password"));
    }
    if (options.has("token")) {
      builder.token(() -> text(options, "token"));
    }
    if (options.has("caFile")) {
      builder.caFile(Path.of(text(options, "caFile")));
    }
    if (options.has("keyStore")) {
      char[] password = text(options, "keyStorePassword").toCharArray();
      KeyStore store = KeyStore.getInstance(new File(text(options, "keyStore")), password);
      builder.clientCertificate(store, password);
    }
    return builder.build();
  }

  /** Calls a generated method, with its request record if it has one. */
  private Object invoke(String name, JsonObject arguments) throws Exception {
    for (Method method : Client.class.getMethods()) {
      Class<?>[] parameters = method.getParameterTypes();
      if (method.getName().equals(name) && parameters.length == 1 && parameters[0].isRecord()) {
        return method.invoke(client, GSON.fromJson(arguments, parameters[0]));
      }
    }
    return Client.class.getMethod(name).invoke(client);
  }

  private List<FlowHandle> startInThreads(StartFlow request) throws Exception {
    Callable<FlowHandle> start = () -> client.startFlow(request);
    ExecutorService pool = Executors.newFixedThreadPool(THREADS);
    try {
      List<FlowHandle> handles = new ArrayList<>();
      for (Future<FlowHandle> handle : pool.invokeAll(Collections.nCopies(THREADS, start))) {
        handles.add(handle.get());
      }
      return handles;
    } finally {
      pool.shutdown();
    }
  }

  /** Ends another thread's wait for the feed, and returns the result of its {@code hasNext}. */
  private boolean endWait(String how) throws Exception {
    var wait = new FutureTask<>(feed::hasNext);
    var reader = new Thread(wait);
    reader.start();
    while (reader.isAlive() && reader.getState() != Thread.State.TIMED_WAITING) {
      Thread.sleep(1);
    }
    switch (how) {
      case "interrupt" -> reader.interrupt();
      case "closeFeed" -> feed.close();
      case "closeClient" -> client.close();
      default -> throw new IllegalArgumentException(how);
    }
    // The wait must end before the poll does.
    return wait.get(Polls.WAIT_MILLIS - 1000, TimeUnit.MILLISECONDS);
  }

  private static String text(JsonObject object, String key) {
    JsonElement value = object.get(key);
    return value == null || value.isJsonNull() ? null : value.getAsString();
  }

  private static Duration millis(JsonObject object, String key) {
    return Duration.ofMillis(object.get(key).getAsLong());
  }

  private static List<Integer> unsigned(byte[] bytes) {
    List<Integer> values = new ArrayList<>();
    for (byte value : bytes) {
      values.add(Byte.toUnsignedInt(value));
    }
    return values;
  }
}

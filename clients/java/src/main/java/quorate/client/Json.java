package quorate.client;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.ToNumberPolicy;
import com.google.gson.TypeAdapter;
import com.google.gson.TypeAdapterFactory;
import com.google.gson.reflect.TypeToken;
import com.google.gson.stream.JsonReader;
import com.google.gson.stream.JsonWriter;
import java.io.IOException;
import java.math.BigInteger;
import java.time.Instant;
import java.time.temporal.ChronoUnit;

/** Converts the types of {@link Api} to and from JSON. */
final class Json {
  static final Gson GSON =
      Values.register(new GsonBuilder())
          // A null in a flow's arguments is data. Only the API's own records leave nulls out.
          .serializeNulls()
          // The default would round a 64-bit integer to a double.
          .setObjectToNumberStrategy(ToNumberPolicy.LAZILY_PARSED_NUMBER)
          .registerTypeAdapter(Instant.class, new Time().nullSafe())
          .registerTypeAdapterFactory(new ApiTypes())
          .create();

  private Json() {}

  /** Returns the API's spelling of a constant. */
  static String text(Enum<?> constant) {
    return GSON.toJsonTree(constant).getAsString();
  }

  /** Keeps all 64 bits of an unsigned integer in a long, as {@link Long#parseUnsignedLong} does. */
  static final class Unsigned extends TypeAdapter<Long> {
    @Override
    public void write(JsonWriter out, Long value) throws IOException {
      out.value(new BigInteger(Long.toUnsignedString(value)));
    }

    @Override
    public Long read(JsonReader in) throws IOException {
      return Long.parseUnsignedLong(in.nextString());
    }
  }

  private static final class Time extends TypeAdapter<Instant> {
    @Override
    public void write(JsonWriter out, Instant value) throws IOException {
      // The node's times have microsecond precision.
      out.value(value.truncatedTo(ChronoUnit.MICROS).toString());
    }

    @Override
    public Instant read(JsonReader in) throws IOException {
      return Instant.parse(in.nextString());
    }
  }

  private static final class ApiTypes implements TypeAdapterFactory {
    @Override
    public <T> TypeAdapter<T> create(Gson gson, TypeToken<T> token) {
      Class<? super T> type = token.getRawType();
      if (type.getNestHost() != Api.class) {
        return null;
      }
      if (type.isInterface()) {
        return new Union<T>(gson, type).nullSafe();
      }
      TypeAdapter<T> standard = gson.getDelegateAdapter(this, token);
      if (type.isEnum()) {
        return new OpenEnum<>(standard).nullSafe();
      }
      return new WithoutNulls<>(standard, gson.getAdapter(JsonElement.class)).nullSafe();
    }
  }

  /** Omits a record's null fields, so that the node applies its defaults. */
  private static final class WithoutNulls<T> extends TypeAdapter<T> {
    private final TypeAdapter<T> standard;
    private final TypeAdapter<JsonElement> trees;

    WithoutNulls(TypeAdapter<T> standard, TypeAdapter<JsonElement> trees) {
      this.standard = standard;
      this.trees = trees;
    }

    @Override
    public void write(JsonWriter out, T value) throws IOException {
      JsonObject object = standard.toJsonTree(value).getAsJsonObject();
      object.entrySet().removeIf(field -> field.getValue().isJsonNull());
      trees.write(out, object);
    }

    @Override
    public T read(JsonReader in) throws IOException {
      return standard.read(in);
    }
  }

  /** Reads a constant of a later release as {@code UNRECOGNIZED}. Gson would return null. */
  private static final class OpenEnum<T> extends TypeAdapter<T> {
    private final TypeAdapter<T> standard;

    OpenEnum(TypeAdapter<T> standard) {
      this.standard = standard;
    }

    @Override
    public void write(JsonWriter out, T value) throws IOException {
      standard.write(out, value);
    }

    @Override
    public T read(JsonReader in) throws IOException {
      T value = standard.read(in);
      return value != null ? value : standard.fromJson("\"UNRECOGNIZED\"");
    }
  }

  /** A sealed interface. A variant is a string, or an object whose only key identifies it. */
  private static final class Union<T> extends TypeAdapter<T> {
    private final Gson gson;
    private final Class<?>[] variants;

    Union(Gson gson, Class<?> type) {
      this.gson = gson;
      variants = type.getPermittedSubclasses();
    }

    @Override
    public void write(JsonWriter out, T value) {
      gson.toJson(value, value.getClass(), out);
    }

    @Override
    @SuppressWarnings("unchecked") // Every variant implements T.
    public T read(JsonReader in) throws IOException {
      JsonElement tree = gson.getAdapter(JsonElement.class).read(in);
      Class<?> constants = null;
      for (Class<?> variant : variants) {
        if (variant.isEnum()) {
          constants = variant;
        } else if (tree instanceof JsonObject object && object.has(key(variant))) {
          return (T) gson.fromJson(tree, variant);
        }
      }
      if (tree.isJsonObject()) {
        return (T) gson.fromJson("\"UNRECOGNIZED\"", constants);
      }
      return (T) gson.fromJson(tree, constants);
    }

    private static String key(Class<?> variant) {
      // The generator appends an underscore to a Java keyword.
      return variant.getRecordComponents()[0].getName().replaceFirst("_$", "");
    }
  }
}

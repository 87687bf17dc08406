package quorate.client;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonPrimitive;
import com.google.gson.JsonSerializationContext;
import com.google.gson.JsonSerializer;
import com.google.gson.TypeAdapter;
import com.google.gson.TypeAdapterFactory;
import com.google.gson.reflect.TypeToken;
import com.google.gson.stream.JsonReader;
import com.google.gson.stream.JsonWriter;
import java.io.IOException;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.lang.reflect.ParameterizedType;
import java.math.BigDecimal;
import java.util.Arrays;
import java.util.Collection;
import java.util.Map;

/**
 * Converts an application's values, such as a flow's arguments, to JSON without losing data.
 *
 * <p>Gson writes null for an instance of an anonymous or local class, before it consults any custom
 * adapter. The adapter of the enclosing map, collection, array or object must therefore detect it.
 */
final class Values {
  private Values() {}

  static GsonBuilder register(GsonBuilder builder) {
    // The node would parse a JSON number with a fraction as a double.
    JsonSerializer<BigDecimal> decimals =
        (value, type, context) -> new JsonPrimitive(value.toPlainString());
    JsonSerializer<Object> containers = (value, type, context) -> toTree(value, context);
    return builder
        .registerTypeAdapterFactory(new CheckedObjects())
        .registerTypeHierarchyAdapter(BigDecimal.class, decimals)
        .registerTypeHierarchyAdapter(Map.class, containers)
        .registerTypeHierarchyAdapter(Collection.class, containers)
        .registerTypeHierarchyAdapter(Object[].class, containers);
  }

  private static JsonElement toTree(Object value, JsonSerializationContext context) {
    if (value instanceof Map<?, ?> map) {
      var object = new JsonObject();
      map.forEach((key, item) -> object.add(String.valueOf(key), toTree(item, context)));
      return object;
    }
    if (value instanceof Collection<?> items) {
      var array = new JsonArray();
      items.forEach(item -> array.add(toTree(item, context)));
      return array;
    }
    if (value instanceof Object[] items) {
      return toTree(Arrays.asList(items), context);
    }
    checkClass(value);
    return context.serialize(value);
  }

  private static void checkClass(Object value) {
    if (value == null || value instanceof Enum<?>) {
      return;
    }
    Class<?> type = value.getClass();
    // Gson supports a local record, which is static.
    if ((type.isAnonymousClass() || type.isLocalClass()) && !type.isRecord()) {
      throw new IllegalArgumentException(
          "cannot convert the anonymous or local class %s to JSON; use a record or Map.of"
              .formatted(type.getName()));
    }
  }

  private static void checkFields(Object object) {
    for (Class<?> type = object.getClass(); type != null; type = type.getSuperclass()) {
      for (Field field : type.getDeclaredFields()) {
        boolean isOmitted = (field.getModifiers() & (Modifier.STATIC | Modifier.TRANSIENT)) != 0;
        if (isOmitted || field.isSynthetic() || isContainer(field) || !field.trySetAccessible()) {
          continue;
        }
        try {
          checkClass(field.get(object));
        } catch (IllegalAccessException error) {
          throw new IllegalStateException("cannot read " + field, error);
        }
      }
    }
  }

  /** Gson selects the adapter of such a field by its declared type, so {@link #toTree} gets it. */
  private static boolean isContainer(Field field) {
    Class<?> type = field.getType();
    return field.getGenericType() instanceof ParameterizedType
        && (Map.class.isAssignableFrom(type) || Collection.class.isAssignableFrom(type));
  }

  /** Checks the fields of an application's records and other objects before Gson writes them. */
  private static final class CheckedObjects implements TypeAdapterFactory {
    @Override
    public <T> TypeAdapter<T> create(Gson gson, TypeToken<T> token) {
      Class<? super T> type = token.getRawType();
      boolean isJdkClass = type.getClassLoader() == null;
      if (isJdkClass || Enum.class.isAssignableFrom(type)) {
        return null;
      }
      TypeAdapter<T> standard = gson.getDelegateAdapter(this, token);
      return new TypeAdapter<T>() {
        @Override
        public void write(JsonWriter out, T value) throws IOException {
          checkFields(value);
          standard.write(out, value);
        }

        @Override
        public T read(JsonReader in) throws IOException {
          return standard.read(in);
        }
      }.nullSafe();
    }
  }
}

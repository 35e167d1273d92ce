package programs;

import java.io.*;
import java.lang.reflect.*;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.*;

import com.fasterxml.jackson.core.JsonParser.Feature;
import com.fasterxml.jackson.databind.*;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.protocol.types.Schema;
import org.apache.kafka.common.record.internal.*;
import org.apache.kafka.common.requests.*;

/**
 * A connection, authenticated as the user ann, that sends any request in any version from a JSON description.
 */
final class RawClient implements AutoCloseable {
    private static final ObjectMapper JSON = new ObjectMapper().enable(Feature.ALLOW_UNQUOTED_FIELD_NAMES, Feature.ALLOW_SINGLE_QUOTES);
    private final Socket socket = new Socket("127.0.0.1", Integer.parseInt(Main.property("sasl.port")));

    RawClient() throws Exception {
        socket.setSoTimeout(60_000);
        call(ApiKeys.SASL_HANDSHAKE, 1, "mechanism:'PLAIN'");
        call(ApiKeys.SASL_AUTHENTICATE, 1, "auth_bytes:" + JSON.writeValueAsString("\0ann\0secret"));
    }

    ApiMessage call(ApiKeys api, int number, String fields) throws Exception {
        short version = (short) number;
        ApiMessage request = api.messageType.newRequest();
        fill(request, version, JSON.readTree("{" + fields + "}"));
        RequestHeader header = new RequestHeader(api, version, "talk", 1);
        ByteBuffer frame = RequestUtils.serialize(header.data(), header.headerVersion(), request, version);
        socket.getOutputStream().write(ByteBuffer.allocate(4 + frame.remaining()).putInt(frame.remaining()).put(frame).array());
        try {
            DataInputStream in = new DataInputStream(socket.getInputStream());
            return AbstractResponse.parseResponse(ByteBuffer.wrap(in.readNBytes(in.readInt())), header).data();
        } catch (IOException cause) {
            throw new IOException(api + " " + version + " " + fields, cause);
        }
    }

    @Override
    public void close() throws IOException {
        socket.close();
    }

    /** Sets the fields that this version has and skips the others. Fails on a field that no version has. */
    private static Object fill(Object message, short version, JsonNode fields) throws Exception {
        Schema schema = ((Schema[]) message.getClass().getField("SCHEMAS").get(null))[version];
        for (var field : fields.properties()) {
            String name = "set" + field.getKey().replace("_", "");
            Method setter = Arrays.stream(message.getClass().getMethods()).filter(item -> item.getName().equalsIgnoreCase(name))
                .findAny().orElseThrow(() -> new NoSuchMethodException(name + " of " + message));
            if (schema.get(field.getKey()) != null) {
                setter.invoke(message, value(setter.getGenericParameterTypes()[0], version, field.getValue()));
            }
        }
        return message;
    }

    @SuppressWarnings("unchecked")
    private static Object value(Type type, short version, JsonNode json) throws Exception {
        if (json.isNull()) {
            return null;
        } else if (json.isObject()) {
            return fill(((Class<?>) type).getConstructor().newInstance(), version, json);
        } else if (json.isArray()) {
            var elements = type instanceof Class<?> keyed ? (Collection<Object>) keyed.getConstructor().newInstance() : new ArrayList<>();
            Type list = type instanceof Class<?> keyed ? keyed.getGenericSuperclass() : type;
            for (JsonNode item : json) {
                elements.add(value(((ParameterizedType) list).getActualTypeArguments()[0], version, item));
            }
            return elements;
        } else if (type == BaseRecords.class) {
            SimpleRecord record = new SimpleRecord(System.currentTimeMillis(), new byte[1]);
            return json.asText().equals("plain") ? MemoryRecords.withRecords(Compression.NONE, record)
                : MemoryRecords.withTransactionalRecords(Compression.NONE, 999999, (short) 0, 0, record);
        } else if (type == Uuid.class) {
            return Uuid.fromString(json.asText());
        }
        return type == byte[].class ? json.asText().getBytes() : JSON.treeToValue(json, (Class<?>) type);
    }
}

import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import org.apache.kafka.common.record.internal.CompressionType;
import org.apache.kafka.common.record.internal.MemoryRecords;
import org.apache.kafka.common.utils.internals.BufferSupplier;

/** Prints a copy of compressed-forms.txt whose first column says whether the consumer's record iterator reads each form. */
public class CompressedForms {
    public static void main(String[] args) throws Exception {
        for (String line : Files.readAllLines(Path.of(args[0]))) {
            String[] columns = line.split(" ", -1);
            if (!line.startsWith("#")) {
                columns[0] = reads(CompressionType.forName(columns[2]), HexFormat.of().parseHex(columns[4])) ? "reads" : "fails";
            }
            System.out.println(String.join(" ", columns));
        }
    }

    static boolean reads(CompressionType codec, byte[] payload) {
        // The header needs only its length, magic, codec and record count.
        ByteBuffer batch = ByteBuffer.allocate(61 + payload.length);
        batch.putInt(8, 49 + payload.length).put(16, (byte) 2).putShort(21, codec.id).putInt(57, 1).put(61, payload);
        try (var records = MemoryRecords.readableRecords(batch).batches().iterator().next().streamingIterator(BufferSupplier.NO_CACHING)) {
            records.next();
            return true;
        } catch (Throwable failure) {
            return false;
        }
    }
}

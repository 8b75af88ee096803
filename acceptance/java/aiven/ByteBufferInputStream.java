package org.apache.kafka.common.utils;

import java.io.FilterInputStream;
import java.nio.ByteBuffer;

/** Aiven's plugin 1.0.0 uses this class, which Apache Kafka 4.4 has moved to the package {@code internals}. */
public final class ByteBufferInputStream extends FilterInputStream {
    public ByteBufferInputStream(ByteBuffer buffer) {
        super(new org.apache.kafka.common.utils.internals.ByteBufferInputStream(buffer));
    }
}

import java.io.ByteArrayOutputStream;
import java.math.BigInteger;
import java.nio.charset.Charset;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.KeyPair;
import java.security.KeyPairGenerator;
import java.security.SecureRandom;
import java.security.Signature;
import java.security.spec.MGF1ParameterSpec;
import java.security.spec.PSSParameterSpec;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.format.DateTimeFormatter;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;

/** The description of a certificate. It writes DER itself, because libraries refuse to write the malformed ones. */
final class Cert {
    static final int UTF8 = 0x0c, PRINTABLE = 0x13, T61 = 0x14, IA5 = 0x16, UNIVERSAL = 0x1c, BMP = 0x1e;
    static final String KEY_USAGE = "2.5.29.15", NAMES = "2.5.29.17", BASIC = "2.5.29.19", CONSTRAINTS = "2.5.29.30";
    static final String CN = "2.5.4.3", O = "2.5.4.10";
    static final byte[] NULL = der(5), TRUE = der(1, new byte[] {-1});
    private static final Map<String, KeyPair> KEYS = new HashMap<>();
    private static final Map<String, byte[]> SIGNATURES = new HashMap<>();

    /** `id` is the algorithm identifier that the certificate states. */
    record Algorithm(String name, byte[] id, PSSParameterSpec pss) {}

    int version = 3;
    byte[] subject;
    /** If this is null, the certificate repeats its issuer's subject. */
    byte[] issuerName;
    /** The key's type, its size, and a label that tells keys of one type apart. */
    String key;
    Algorithm algorithm = new Algorithm("SHA256withRSA", seq(oid("1.2.840.113549.1.1.11"), NULL), null);
    /** If this is not null, the signed part states another algorithm. */
    byte[] innerAlgorithm;
    long notBefore = Chains.now - 86_400, notAfter = Chains.now + 86_400;
    byte[] uniqueId = {};
    final List<Map.Entry<String, byte[]>> extensions = new ArrayList<>();
    Consumer<byte[]> damageSignature = signature -> {};

    Cert(String commonName, String key) {
        this.subject = name(attribute(CN, UTF8, commonName));
        this.key = key;
    }

    /** Replaces the extension, or removes it if the value is null. */
    Cert set(String id, boolean isCritical, byte[] value) {
        extensions.removeIf(entry -> entry.getKey().equals(id));
        if (value != null) extensions.add(Map.entry(id, seq(oid(id), isCritical ? TRUE : new byte[0], der(4, value))));
        return this;
    }

    Cert version(int version) {
        this.version = version;
        if (version < 3) extensions.clear();
        return this;
    }

    byte[] signedBy(Cert issuer) throws GeneralSecurityException {
        byte[] all = seq(extensions.stream().map(Map.Entry::getValue).toArray(byte[][]::new));
        byte[] signed = seq(version == 1 ? new byte[0] : der(0xa0, integer(version - 1)), integer(7),
            innerAlgorithm == null ? algorithm.id : innerAlgorithm, issuerName == null ? issuer.subject : issuerName,
            seq(time(notBefore), time(notAfter)), subject, keyPair(key).getPublic().getEncoded(), uniqueId,
            extensions.isEmpty() ? new byte[0] : der(0xa3, all));
        String salt = algorithm.pss == null ? "" : " " + algorithm.pss.getSaltLength();
        String request = issuer.key + algorithm.name + salt + HexFormat.of().formatHex(signed);
        if (!SIGNATURES.containsKey(request)) {
            Signature signer = Signature.getInstance(algorithm.name);
            if (algorithm.pss != null) signer.setParameter(algorithm.pss);
            signer.initSign(keyPair(issuer.key).getPrivate(), random(request));
            signer.update(signed);
            SIGNATURES.put(request, signer.sign());
        }
        byte[] signature = SIGNATURES.get(request).clone();
        damageSignature.accept(signature);
        return seq(signed, algorithm.id, der(3, new byte[1], signature));
    }

    private static KeyPair keyPair(String key) throws GeneralSecurityException {
        if (!KEYS.containsKey(key)) {
            KeyPairGenerator generator = KeyPairGenerator.getInstance(key.split(" ")[0]);
            generator.initialize(Integer.parseInt(key.split(" ")[1]), random(key));
            KEYS.put(key, generator.generateKeyPair());
        }
        return KEYS.get(key);
    }

    /** This generator's output depends only on its seed. */
    private static SecureRandom random(String label) throws GeneralSecurityException {
        SecureRandom random = SecureRandom.getInstance("SHA1PRNG");
        random.setSeed(ascii(Chains.seed + label));
        return random;
    }

    /** Signs with the salt length `salt`, and states `statedSalt`. */
    static Algorithm pss(String hash, String maskHash, int salt, int statedSalt, int trailer) {
        Map<String, String> ids = Map.of("SHA-1", "1.3.14.3.2.26", "SHA-224", "2.16.840.1.101.3.4.2.4",
            "SHA-256", "2.16.840.1.101.3.4.2.1", "SHA-384", "2.16.840.1.101.3.4.2.2", "SHA-512", "2.16.840.1.101.3.4.2.3");
        byte[] none = {}, mask = seq(oid("1.2.840.113549.1.1.8"), seq(oid(ids.get(maskHash)), NULL));
        // DER omits the values that equal the defaults.
        byte[] parameters = seq(hash.equals("SHA-1") ? none : der(0xa0, seq(oid(ids.get(hash)), NULL)),
            maskHash.equals("SHA-1") ? none : der(0xa1, mask), statedSalt == 20 ? none : der(0xa2, integer(statedSalt)),
            trailer == 1 ? none : der(0xa3, integer(trailer)));
        PSSParameterSpec spec = new PSSParameterSpec(hash, "MGF1", new MGF1ParameterSpec(maskHash), salt, 1);
        return new Algorithm("RSASSA-PSS", seq(oid("1.2.840.113549.1.1.10"), parameters), spec);
    }

    static byte[] der(int tag, byte[]... parts) {
        ByteArrayOutputStream content = new ByteArrayOutputStream(), out = new ByteArrayOutputStream();
        for (byte[] part : parts) content.writeBytes(part);
        int size = content.size();
        out.write(tag);
        if (size > 127) out.write(size > 255 ? 0x82 : 0x81);
        if (size > 255) out.write(size >> 8);
        out.write(size);
        out.writeBytes(content.toByteArray());
        return out.toByteArray();
    }

    static byte[] seq(byte[]... parts) {
        return der(0x30, parts);
    }

    static byte[] integer(int value) {
        return der(2, BigInteger.valueOf(value).toByteArray());
    }

    static byte[] ascii(String text) {
        return text.getBytes(StandardCharsets.US_ASCII);
    }

    static byte[] oid(String text) {
        String[] arcs = text.split("\\.");
        ByteArrayOutputStream out = new ByteArrayOutputStream();
        for (int at = 1; at < arcs.length; at++) {
            int arc = Integer.parseInt(arcs[at]) + (at == 1 ? 40 * Integer.parseInt(arcs[0]) : 0);
            for (int shift = 28; shift > 0; shift -= 7) if (arc >> shift > 0) out.write(arc >> shift | 0x80);
            out.write(arc & 0x7f);
        }
        return der(6, out.toByteArray());
    }

    /** Returns a bit string whose first bit is the highest one of `bits`. */
    static byte[] bits(int bits) {
        return bits == 0 ? der(3, new byte[1]) : der(3, new byte[] {(byte) Integer.numberOfTrailingZeros(bits), (byte) bits});
    }

    static byte[] attribute(String id, int tag, String text) {
        String charset = tag == UTF8 ? "UTF-8" : tag == BMP ? "UTF-16BE" : tag == UNIVERSAL ? "UTF-32BE" : "ISO-8859-1";
        return seq(oid(id), der(tag, text.getBytes(Charset.forName(charset))));
    }

    static byte[] name(byte[]... attributes) {
        return seq(List.of(attributes).stream().map(attribute -> der(0x31, attribute)).toArray(byte[][]::new));
    }

    private static byte[] time(long seconds) {
        var time = Instant.ofEpochSecond(seconds).atOffset(ZoneOffset.UTC);
        boolean isShort = time.getYear() < 2050;
        return der(isShort ? 0x17 : 0x18, ascii(DateTimeFormatter.ofPattern(isShort ? "yyMMddHHmmss'Z'" : "yyyyMMddHHmmss'Z'").format(time)));
    }
}

import java.io.ByteArrayInputStream;
import java.security.GeneralSecurityException;
import java.security.cert.CertificateFactory;
import java.security.cert.PKIXBuilderParameters;
import java.security.cert.TrustAnchor;
import java.security.cert.X509Certificate;
import java.util.ArrayList;
import java.util.Date;
import java.util.HexFormat;
import java.util.List;
import java.util.Set;
import java.util.function.Consumer;
import javax.net.ssl.CertPathTrustManagerParameters;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/** One case: a valid chain, which the case changes. Java's trust manager judges it, as it does for Kafka. */
final class Chain {
    /** The root comes first, and the peer's certificate last. */
    final List<Cert> certs = new ArrayList<>();
    final Cert root, leaf;
    /** `bin/certificates.rs` describes the values. */
    String expectation = "same";
    String host = "";
    /** The index of the certificate in the trust store. */
    int trusted = 0;
    /** Changes the encoded certificates that the peer sends, which begin with its own. */
    Consumer<List<byte[]>> changeSent = sent -> {};

    Chain(int intermediates) {
        for (int at = 0; at <= intermediates; at++) {
            // A space keeps the common name from counting as a host.
            certs.add(new Cert("Authority " + at, "RSA 2048 " + at % 3).set(Cert.BASIC, true, Cert.seq(Cert.TRUE)));
        }
        root = certs.get(0);
        leaf = new Cert("The Peer", "EC 256 peer");
        certs.add(leaf);
    }

    Cert at(int index) {
        return certs.get(index);
    }

    void expectIf(boolean condition, String expectation) {
        if (condition) this.expectation = expectation;
    }

    /** Prints the case, and returns whether Java accepts it from a client. */
    boolean print(String name) throws GeneralSecurityException {
        List<byte[]> sent = new ArrayList<>();
        for (int at = certs.size() - 1; at > 0; at--) sent.add(at(at).signedBy(at(at - 1)));
        byte[] anchor = at(trusted).signedBy(at(Math.max(trusted - 1, 0)));
        changeSent.accept(sent);
        String client = judge(anchor, sent, false), server = judge(anchor, sent, true);
        String chain = String.join(",", sent.stream().map(HexFormat.of()::formatHex).toList());
        System.out.println(String.join("\t", plain(name), expectation, host, client, server, HexFormat.of().formatHex(anchor), chain));
        return client.isEmpty();
    }

    /** Returns the reason for refusing the chain, or an empty string. */
    private String judge(byte[] anchor, List<byte[]> sent, boolean isServer) {
        try {
            X509Certificate[] chain = new X509Certificate[sent.size()];
            for (int at = 0; at < chain.length; at++) chain[at] = parse(sent.get(at));
            // These are the parameters that a trust store gets, with a fixed time.
            PKIXBuilderParameters parameters = new PKIXBuilderParameters(Set.of(new TrustAnchor(parse(anchor), null)), null);
            parameters.setRevocationEnabled(false);
            parameters.setDate(new Date(1000 * Chains.now));
            TrustManagerFactory factory = TrustManagerFactory.getInstance("PKIX");
            factory.init(new CertPathTrustManagerParameters(parameters));
            X509TrustManager manager = (X509TrustManager) factory.getTrustManagers()[0];
            // TLS 1.3 passes this as a server's key exchange.
            if (isServer) manager.checkServerTrusted(chain, "UNKNOWN");
            else manager.checkClientTrusted(chain, "EC");
            if (isServer && !host.isEmpty()) checkHost(chain[0]);
            return "";
        } catch (Exception refusal) {
            return plain(String.valueOf(refusal.getCause() == null ? refusal : refusal.getCause()));
        }
    }

    /** The trust manager calls this class only during a handshake. */
    private void checkHost(X509Certificate certificate) throws ReflectiveOperationException {
        Class<?> type = Class.forName("sun.security.util.HostnameChecker");
        Object checker = type.getMethod("getInstance", byte.class).invoke(null, type.getField("TYPE_TLS").get(null));
        type.getMethod("match", String.class, X509Certificate.class, boolean.class).invoke(checker, host, certificate, false);
    }

    private static X509Certificate parse(byte[] der) throws GeneralSecurityException {
        return (X509Certificate) CertificateFactory.getInstance("X.509").generateCertificate(new ByteArrayInputStream(der));
    }

    private static String plain(String text) {
        return text.replaceAll("[^ -~]", "?");
    }
}

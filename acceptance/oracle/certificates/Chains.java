import java.util.Collections;
import java.util.List;
import java.util.Random;
import java.util.function.Consumer;

/** Prints generated certificate chains with Java's verdicts, one on each line. `NameChains` has the cases about names. */
public final class Chains {
    private static final String USAGES = "2.5.29.37", NETSCAPE = "2.16.840.1.113730.1.1", POLICIES = "2.5.29.32";
    private static final String ANY_POLICY = "2.5.29.32.0", RSA = "1.2.840.113549.1.1.", TLS = "1.3.6.1.5.5.7.3.";
    private static final int RANDOM_CHAINS = 300;
    static long seed, now;

    public static void main(String[] args) throws Exception {
        seed = Long.parseLong(args[0]);
        now = Long.parseLong(args[1]);
        for (int at = 0; at < 3; at++) {
            usages(at);
            forms(at);
            extensions(at);
        }
        paths();
        signatures();
        pss();
        Random random = new Random(seed);
        for (int number = 0; number < RANDOM_CHAINS; number++) {
            pathLengths(random, number);
            policies(random, number);
        }
        NameChains.printAll(random);
    }

    static boolean print(String name, int intermediates, Consumer<Chain> change) throws Exception {
        Chain chain = new Chain(intermediates);
        change.accept(chain);
        return chain.print(name);
    }

    /** Prints a chain of three certificates, of which the one at `at` is changed. */
    private static void print(String name, int at, String expectation, Consumer<Cert> change) throws Exception {
        print(List.of("root", "intermediate", "peer").get(at) + " with " + name, 1, chain -> {
            chain.expectation = expectation;
            change.accept(chain.at(at));
        });
    }

    private static void usages(int at) throws Exception {
        for (boolean isCritical : new boolean[] {false, true}) {
            String prefix = isCritical ? "critical " : "";
            for (int bits : new int[] {0, 0x80, 0x40, 0x20, 0x10, 0x08, 0x04, 0x02, 0xa0, 0x84, 0x7b}) {
                print(prefix + "key usage " + bits, at, "same", cert -> cert.set(Cert.KEY_USAGE, isCritical, Cert.bits(bits)));
                print(prefix + "Netscape type " + bits, at, "same", cert -> cert.set(NETSCAPE, isCritical, Cert.bits(bits)));
            }
            for (String list : List.of(TLS + "1", TLS + "2", TLS + "1 " + TLS + "2", TLS + "4", "2.5.29.37.0", "1.2.3",
                    "1.3.6.1.4.1.311.10.3.3", "2.16.840.1.113730.4.1")) {
                byte[] value = Cert.seq(List.of(list.split(" ")).stream().map(Cert::oid).toArray(byte[][]::new));
                boolean allowsBoth = list.contains(" ") || list.equals("2.5.29.37.0");
                // An intermediate's usage has one verdict for each role, and tests/chains.rs covers those that differ.
                if (at == 1 && !allowsBoth && !list.equals(TLS + "4") && !list.equals("1.2.3")) continue;
                String expectation = at == 1 && !allowsBoth ? "legacy" : "same";
                print(prefix + "extended key usage " + list, at, expectation, cert -> cert.set(USAGES, isCritical, value));
            }
            for (byte[] value : new byte[][] {null, Cert.seq(), Cert.seq(Cert.TRUE), Cert.seq(Cert.integer(1)), Cert.seq(Cert.TRUE, Cert.integer(0))}) {
                String name = prefix + "basic constraints " + (value == null ? "absent" : java.util.HexFormat.of().formatHex(value));
                print(name, at, "same", cert -> cert.set(Cert.BASIC, isCritical, value));
            }
        }
    }

    private static void forms(int at) throws Exception {
        for (long offset : new long[] {-1, 0, 1, 40L * 365 * 86_400, -40L * 365 * 86_400}) {
            print("start " + offset, at, "same", cert -> cert.notBefore = now + offset);
            print("end " + offset, at, "same", cert -> cert.notAfter = now + offset);
        }
        for (int version : new int[] {1, 2}) {
            print("version " + version, at, "same", cert -> cert.version(version));
            if (at == 0) continue;
            print("extensions in version " + version, at, "same", cert -> cert.set("1.2.3", false, Cert.NULL).version = version);
            print("a unique id in version " + version, at, "same", cert -> cert.version(version).uniqueId = Cert.der(0x82, new byte[2]));
        }
        if (at == 0) return;
        print("version 4", at, "refuses", cert -> cert.version = 4);
        print("an empty subject", at, "refuses", cert -> cert.subject = Cert.name());
        print("a forged signature", at, "same", cert -> cert.damageSignature = bytes -> bytes[9] ^= 1);
        print("two algorithms", at, "same", cert -> cert.innerAlgorithm = Cert.seq(Cert.oid(RSA + "12"), Cert.NULL));
        print("a repeated extension", at, "same", cert -> cert.set("1.2.3", false, Cert.NULL).extensions.add(cert.extensions.get(0)));
    }

    private static void extensions(int at) throws Exception {
        byte[] uri = Cert.der(0x86, Cert.ascii("http://ca.example/")), id = Cert.der(4, new byte[] {1});
        Object[][] valid = {
            {"1.2.3.4", Cert.NULL}, {"2.5.29.14", id}, {"2.5.29.35", Cert.seq(Cert.der(0x80, new byte[] {1}))},
            {Cert.NAMES, Cert.seq(uri)}, {"2.5.29.18", Cert.seq(uri)}, {"2.5.29.31", Cert.seq(Cert.seq(Cert.der(0xa0, Cert.der(0xa0, uri))))},
            {"1.3.6.1.5.5.7.1.1", Cert.seq(Cert.seq(Cert.oid("1.3.6.1.5.5.7.48.1"), uri))}, {"1.3.6.1.5.5.7.48.1.5", Cert.NULL},
            {"1.3.6.1.4.1.11129.2.4.3", Cert.NULL}, {POLICIES, Cert.seq(Cert.seq(Cert.oid("1.2.1")))}, {"2.5.29.54", Cert.integer(0)},
            {Cert.CONSTRAINTS, Cert.seq(Cert.der(0xa0, Cert.seq(Cert.der(0x82, Cert.ascii("example.org")))))},
        };
        for (boolean isCritical : new boolean[] {false, true}) {
            String prefix = isCritical ? "critical " : "";
            for (Object[] row : valid) print(prefix + row[0], at, "same", cert -> cert.set((String) row[0], isCritical, (byte[]) row[1]));
            if (at == 0) continue;
            for (String oid : List.of(Cert.KEY_USAGE, Cert.NAMES, Cert.BASIC, Cert.CONSTRAINTS, USAGES, "2.5.29.36")) {
                print(prefix + "malformed " + oid, at, "refuses", cert -> cert.set(oid, isCritical, id));
            }
            for (String oid : List.of(POLICIES, NETSCAPE, "2.5.29.33", "2.5.29.35", "2.5.29.54")) {
                print(prefix + "malformed " + oid, at, at == 2 && oid.equals(NETSCAPE) ? "refuses" : "same", cert -> cert.set(oid, isCritical, id));
            }
        }
    }

    private static void paths() throws Exception {
        for (int length = 0; length <= 8; length++) {
            print(length + " intermediates", length, chain -> {});
            print(length + " reversed intermediates", length, chain -> chain.changeSent = sent -> Collections.reverse(sent.subList(1, sent.size())));
        }
        print("a missing intermediate", 2, chain -> chain.changeSent = sent -> sent.remove(1));
        print("a repeated intermediate", 2, chain -> chain.changeSent = sent -> sent.add(1, sent.get(1)));
        print("a malformed last certificate", 1, chain -> chain.changeSent = sent -> sent.add(Cert.seq(Cert.NULL)));
        print("a self-issued intermediate of version 1", 1, chain -> {
            chain.at(1).version(1).subject = chain.root.subject;
            chain.expectation = "refuses";
        });
        for (int trusted : new int[] {1, 2}) {
            for (int at : new int[] {1, 2}) {
                print("certificate " + trusted + " is trusted and " + at + " has expired", 1, chain -> {
                    chain.trusted = trusted;
                    chain.at(at).notAfter = now - 1;
                });
            }
        }
        for (int at : new int[] {0, 1}) {
            for (int number : new int[] {7, 8}) {
                byte[] value = {(byte) number}, issuer = Cert.der(0xa1, Cert.der(0xa4, new Chain(0).root.subject));
                print("key id " + number + " for authority " + at, 1, chain -> {
                    chain.at(at).set("2.5.29.14", false, Cert.der(4, new byte[] {7}));
                    chain.at(at + 1).set("2.5.29.35", false, Cert.seq(Cert.der(0x80, value)));
                });
                print("serial number " + number + " for authority " + at, 1,
                    chain -> chain.at(at + 1).set("2.5.29.35", false, Cert.seq(issuer, Cert.der(0x82, value))));
            }
        }
    }

    private static void signatures() throws Exception {
        String[][] algorithms = {
            {"RSA", "MD5", RSA + "4"}, {"RSA", "SHA1", RSA + "5"}, {"RSA", "SHA224", RSA + "14"}, {"RSA", "SHA256", RSA + "11"},
            {"RSA", "SHA384", RSA + "12"}, {"RSA", "SHA512", RSA + "13"}, {"RSA", "SHA3-256", "2.16.840.1.101.3.4.3.14"},
            {"ECDSA", "SHA1", "1.2.840.10045.4.1"}, {"ECDSA", "SHA224", "1.2.840.10045.4.3.1"}, {"ECDSA", "SHA256", "1.2.840.10045.4.3.2"},
            {"ECDSA", "SHA384", "1.2.840.10045.4.3.3"}, {"ECDSA", "SHA512", "1.2.840.10045.4.3.4"},
            {"DSA", "SHA256", "2.16.840.1.101.3.4.3.2"}, {"Ed25519", "", "1.3.101.112"}, {"Ed448", "", "1.3.101.113"},
        };
        for (String key : List.of("RSA 768", "RSA 1023", "RSA 1024", "RSA 2048 0", "EC 256", "EC 384", "EC 521", "DSA 2048", "Ed25519 255", "Ed448 448")) {
            for (String[] row : algorithms) {
                String type = row[0], hash = row[1], name = hash.isEmpty() ? type : hash + "with" + type;
                if (!type.startsWith(key.split(" ")[0])) continue;
                boolean isShort = key.equals("RSA 1024");
                for (boolean isForged : new boolean[] {false, true}) {
                    print(name + " by " + key + (isForged ? ", forged" : ""), 0, chain -> {
                        chain.root.key = key;
                        byte[] id = Cert.seq(Cert.oid(row[2]), type.equals("RSA") ? Cert.NULL : new byte[0]);
                        chain.root.algorithm = chain.leaf.algorithm = new Cert.Algorithm(name, id, null);
                        if (isForged) chain.leaf.damageSignature = bytes -> bytes[9] ^= 1;
                        chain.expectIf(isShort || hash.equals("SHA1"), "legacy");
                        chain.expectIf(name.matches("SHA224.*|SHA3-.*|.*withDSA|Ed448") || (isShort && hash.equals("SHA384")), "refuses");
                    });
                }
            }
        }
        for (String key : List.of("RSA 768", "RSA 1024", "RSA 2048 0", "EC 384", "EC 521", "Ed25519 255")) {
            print("key " + key, 2, key.equals("RSA 1024") ? "refuses" : "same", cert -> cert.key = key);
        }
    }

    private static void pss() throws Exception {
        for (String key : List.of("RSA 2048 0", "RSA 2049", "RSA 2055", "RSA 1024", "RSASSA-PSS 2048")) {
            for (String hash : List.of("SHA-1", "SHA-224", "SHA-256", "SHA-384", "SHA-512")) {
                int size = hash.equals("SHA-1") ? 20 : Integer.parseInt(hash.substring(4)) / 8;
                int longest = (Integer.parseInt(key.split(" ")[1]) + 6) / 8 - size - 2;
                for (int salt : new int[] {0, 20, Math.min(size, longest), longest}) {
                    for (String fault : List.of("none", "mask hash SHA-1", "stated salt", "trailer", "signature")) {
                        if (!fault.equals("none") && !(key.equals("RSA 2048 0") && salt != 20)) continue;
                        print("PSS with " + hash + " and salt " + salt + " by " + key + ", change: " + fault, 0, chain -> {
                            chain.root.key = key;
                            chain.root.algorithm = Cert.pss("SHA-256", "SHA-256", 32, 32, 1);
                            chain.leaf.algorithm = Cert.pss(hash, fault.startsWith("mask") ? "SHA-1" : hash, salt,
                                fault.equals("stated salt") ? salt + 1 : salt, fault.equals("trailer") ? 2 : 1);
                            if (fault.equals("signature")) chain.leaf.damageSignature = bytes -> bytes[9] ^= 1;
                            chain.expectIf(key.equals("RSA 1024") || hash.equals("SHA-1"), "legacy");
                            chain.expectIf(key.startsWith("RSASSA") || hash.equals("SHA-224"), "refuses");
                        });
                    }
                }
            }
        }
    }

    private static void pathLengths(Random random, int number) throws Exception {
        print("random path lengths " + number, 1 + random.nextInt(4), chain -> {
            for (int at = 0; at < chain.certs.size() - 1; at++) {
                if (random.nextBoolean()) chain.at(at).set(Cert.BASIC, true, Cert.seq(Cert.TRUE, Cert.integer(random.nextInt(3))));
                maybeSelfIssue(random, chain, at);
            }
        });
    }

    /** Java takes a certificate with the root's name and key for the root itself, and every third authority has that key. */
    private static void maybeSelfIssue(Random random, Chain chain, int at) {
        if (at % 3 > 0 && random.nextInt(4) == 0) chain.at(at).subject = chain.at(at - 1).subject;
    }

    private static void policies(Random random, int number) throws Exception {
        List<String> ids = List.of("1.2.1", "1.2.2", ANY_POLICY, ANY_POLICY);
        byte[] qualifiers = Cert.seq(Cert.seq(Cert.oid("1.3.6.1.5.5.7.2.1"), Cert.der(Cert.IA5, Cert.ascii("http://ca.example/"))));
        print("random policies " + number, 1 + random.nextInt(3), chain -> {
            for (int at = 1; at < chain.certs.size(); at++) {
                Cert cert = chain.at(at);
                byte[] none = {}, first = Cert.seq(Cert.oid(ids.get(random.nextInt(4))), random.nextInt(6) == 0 ? qualifiers : none);
                byte[] second = random.nextBoolean() ? Cert.seq(Cert.oid("1.2.3")) : none;
                if (random.nextInt(8) > 0) cert.set(POLICIES, random.nextBoolean(), Cert.seq(first, second));
                byte[] mapping = Cert.seq(Cert.oid(ids.get(random.nextInt(2))), Cert.oid(ids.get(random.nextInt(12) == 0 ? 2 : random.nextInt(2))));
                if (random.nextInt(3) == 0) cert.set("2.5.29.33", random.nextBoolean(), Cert.seq(mapping));
                byte[] explicit = Cert.der(0x80, new byte[] {(byte) random.nextInt(3)}), inhibit = Cert.der(0x81, new byte[] {(byte) random.nextInt(2)});
                if (random.nextBoolean()) cert.set("2.5.29.36", random.nextBoolean(), Cert.seq(explicit, random.nextBoolean() ? inhibit : none));
                if (random.nextInt(4) == 0) cert.set("2.5.29.54", true, Cert.integer(random.nextInt(2)));
                maybeSelfIssue(random, chain, at);
            }
        });
    }
}

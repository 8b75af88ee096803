import java.util.HexFormat;
import java.util.List;
import java.util.Random;
import java.util.function.Consumer;
import java.util.stream.Stream;

/** The cases about names: name constraints, issuers' names and hosts. A name is written as its type, a colon and its value. */
final class NameChains {
    private static final List<String> DNS = each("dns", "example.org", "a.example.org", "A.b.EXAMPLE.org", "badexample.org", "org",
        "other.test", "*.example.org", "*.org", ".example.org", "a.example.org.", "a_b.example.org");
    private static final List<String> IP = each("ip", "0a000001", "0a010203", "0b000001", "20010db8000000000000000000000001",
        "00000000000000000000ffff0a000001", "0a00000001", "0a000000ffff0000");
    private static final List<String> EMAIL = each("email", "a@example.org", "A@Example.org", "b@example.org", "a@b.example.org",
        "a@badexample.org", "example.org", "a@other.test@example.org", "a@");
    private static final List<String> URI = each("uri", "spiffe://example.org/app", "spiffe://a.EXAMPLE.org", "https://u@example.org:1/",
        "https://example.org@other.test/", "https://other.test/example.org", "https://other.test#@example.org", "https://a@b@example.org",
        "https://badexample.org", "https://a_b.example.org", "https://example.org:x", "https://10.0.0.1/", "https://[::1]/",
        "urn:example.org", "example.org", "//example.org", "https://example.org/a b", "https://example.org/%zz", "https://example.org/[",
        "https://a-.example.org", "file:///a", "https://", "x:");
    private static final List<String> DIRECTORY = each("dir", "O=Acme", "O=Acme/CN=The Peer", "O= acme /CN=The Peer", "O=Acme Labs",
        "CN=The Peer/O=Acme", "O=\uff21cme", "O=printable~Acme", "O=t61~Acme", "O=bmp~Acme", "O=Other");
    private static final List<String> OTHER = List.of("other:1.2.3", "other:1.2.4", "id:1.2.3", "id:1.2.4", "edi:a", "x400:");
    private static final List<String> COMMON = each("cn", "example.org", "a.example.org", "other.test", "admin", "Jane Doe", "12345",
        "10.0.0.1", "11.0.0.1", "10.1", "11.1", "2001:db8::1", "::ffff:11.0.0.1", "t61~other.test", "bmp~other.test", "universal~other.test");
    /** Java drops all alternative names if one is malformed, so it applies no constraint to them. */
    private static final List<String> MALFORMED = List.of("ip:0a00000001", "email:a@", "uri:example.org", "uri://example.org",
        "uri:https://example.org/a b", "uri:https://example.org/%zz", "uri:https://example.org/[", "uri:https://", "uri:x:", "edi:a");

    static void printAll(Random random) throws Exception {
        List<String> subjects = Stream.concat(COMMON.stream(), Stream.of("mail:a@example.org", "mail:a@other.test")).toList();
        cross(each("dns", "example.org", "a.example.org", "EXAMPLE.org.", ""), DNS, subjects);
        cross(each("ip", "0a000000ff000000", "0a000001ffffffff", "0a000001ff000000", "0000000000000000", "0a000001", "0a0000",
            "20010db8" + "0".repeat(24) + "ffffffff" + "0".repeat(24)), IP, COMMON);
        cross(each("email", "example.org", ".example.org", "a@example.org", "@example.org", ""), EMAIL, subjects.subList(COMMON.size(), subjects.size()));
        cross(each("uri", "example.org", ".example.org", "10.0.0.1", "https://example.org", ""), URI, List.of("dns:other.test"));
        cross(each("dir", "O=Acme", "O=Acme/CN=The Peer", "O=t61~Acme", ""), DIRECTORY, DIRECTORY.stream().map(name -> "subject" + name.substring(3)).toList());
        cross(List.of("other:1.2.3", "id:1.2.3", "edi:a", "x400:"), OTHER, List.of("dns:other.test"));
        for (String name : Stream.of(DNS, IP, EMAIL, URI, OTHER).flatMap(List::stream).toList()) {
            for (boolean isCritical : new boolean[] {false, true}) {
                Chains.print((isCritical ? "critical " : "") + name, 0, chain -> {
                    chain.leaf.set(Cert.NAMES, isCritical, Cert.seq(encode(name)));
                    chain.expectIf(isCritical && name.equals("edi:a"), "refuses");
                });
            }
        }
        specialConstraints();
        for (int number = 0; number < 300; number++) nested(random, number);
        for (String subject : DIRECTORY) {
            for (String issuer : DIRECTORY) {
                Chains.print("the issuer " + subject + " is written as " + issuer, 0, chain -> {
                    chain.root.subject = directory(subject.substring(4));
                    chain.leaf.issuerName = directory(issuer.substring(4));
                });
            }
        }
        hosts();
    }

    private static List<String> each(String type, String... values) {
        return Stream.of(values).map(value -> type + ":" + value).toList();
    }

    /**
     * Permits and excludes each base for each name. Java ignores a root's constraints. Zwirn treats them as an intermediate's, except
     * that they ignore a client's common name.
     */
    private static void cross(List<String> bases, List<String> names, List<String> moreNames) throws Exception {
        for (String base : bases) {
            for (String name : Stream.concat(names.stream(), moreNames.stream()).toList()) {
                for (boolean isExcluded : new boolean[] {false, true}) {
                    String label = name + (isExcluded ? " excluded by " : " permitted by ") + base;
                    boolean isRefused = isDeliberatelyRefused(base, name, isExcluded), isForced = isExcluded && isOtherFamily(base, name);
                    Consumer<Chain> constrain = chain -> {
                        chain.at(chain.certs.size() - 2).set(Cert.CONSTRAINTS, true, Cert.seq(subtrees(isExcluded, List.of(base))));
                        // The subject is a directory name too.
                        if (name.startsWith("dir:")) chain.leaf.subject = Cert.name();
                        give(chain.leaf, name);
                        chain.expectIf(isRefused, "refuses");
                        chain.expectIf(isForced, "accepts");
                    };
                    boolean isAccepted = (Chains.print(label, 1, constrain) && !isRefused) || isForced;
                    boolean isIgnored = name.startsWith("cn:") && !base.equals("ip:0a0000");
                    String inRoot = isAccepted ? "accepts" : isIgnored ? "refuses servers" : "refuses";
                    Chains.print(label + " in a root", 0, constrain.andThen(chain -> chain.expectation = inRoot));
                }
            }
        }
    }

    /** These are the cases that Java may accept, and that the `DIFFERS` comments in `crates/tls/src/constraints.rs` describe. */
    private static boolean isDeliberatelyRefused(String base, String name, boolean isExcluded) {
        String pair = base + " " + name;
        if (MALFORMED.contains(name) || base.equals("edi:a") || name.equals("ip:0a000000ffff0000")) return true;
        if (!isExcluded) return pair.equals("id:1.2.3 id:1.2.3") || isOtherFamily(base, name);
        return List.of("dns:example.org dns:*.org", "dns:a.example.org dns:*.example.org").contains(pair)
            || pair.matches("(?i)dns:example.org. (dns|cn):((.*\\.)?example.org|\\*.org)")
            || (base.equals("dns:") && (name.startsWith("dns:") || name.matches("cn:.*(org|test|admin)")))
            || pair.matches("ip:0a000001ff000000 (ip:0a......|cn:10\\..*)")
            || pair.matches("dir:O=(t61~)?Acme \\w+:O=(\\w+~)? ?.cme ?(/.*)?");
    }

    /** Java 17 compares an IPv6 address with an IPv4 network, and later releases do not. */
    private static boolean isOtherFamily(String base, String name) {
        return base.equals("ip:0000000000000000") && name.matches("ip:.{32}|cn:2001.*");
    }

    private static void specialConstraints() throws Exception {
        byte[] base = encode("dns:example.org"), permitted = Cert.der(0xa0, Cert.seq(base));
        byte[][] values = {
            Cert.seq(), Cert.seq(permitted, permitted), Cert.seq(permitted, Cert.NULL), Cert.seq(Cert.der(0xa0, Cert.NULL)),
            Cert.seq(subtrees(true, List.of("dns:a.example.org")), permitted), Cert.seq(Cert.der(0xa0, Cert.seq(base, Cert.der(0x80, new byte[] {0})))),
            Cert.seq(Cert.der(0xa0, Cert.seq(base, Cert.der(0x80, new byte[] {1})))), Cert.seq(Cert.der(0xa0, Cert.seq(base, Cert.der(0x81, new byte[] {9})))),
        };
        for (byte[] value : values) {
            for (String name : DNS.subList(0, 4)) {
                Chains.print(name + " under " + HexFormat.of().formatHex(value), 1, chain -> {
                    chain.at(1).set(Cert.CONSTRAINTS, true, value);
                    give(chain.leaf, name);
                });
            }
        }
        // Releases of Java differ in what a leading dot means, so these cases state Zwirn's verdict.
        for (String name : DNS.subList(0, 4)) {
            Chains.print(name + " permitted by dns:.example.org", 1, chain -> {
                chain.at(1).set(Cert.CONSTRAINTS, true, Cert.seq(subtrees(false, List.of("dns:.example.org"))));
                give(chain.leaf, name);
                chain.expectation = name.toLowerCase().endsWith(".example.org") ? "accepts" : "refuses";
            });
        }
        for (String subject : List.of("CN=other.test/CN=example.org", "CN=example.org/CN=other.test")) {
            for (int at : new int[] {2, 3}) {
                Chains.print("certificate " + at + " is " + subject, 2, chain -> {
                    chain.at(1).set(Cert.CONSTRAINTS, true, Cert.seq(permitted));
                    chain.at(at).subject = directory(subject);
                });
            }
        }
        Chains.print("a constrained root has issued the intermediate CN=team", 1, chain -> {
            chain.root.set(Cert.CONSTRAINTS, true, Cert.seq(permitted));
            chain.at(1).subject = directory("CN=team");
        });
        for (String commonName : List.of("*.other.test", "a_b.other.test")) {
            Chains.print("a constrained server is " + commonName, 1, chain -> {
                chain.at(1).set(Cert.CONSTRAINTS, true, Cert.seq(permitted));
                give(chain.leaf, "cn:" + commonName);
                chain.host = commonName.replace('*', 'a');
                chain.expectation = "refuses";
            });
        }
    }

    /** Two authorities have constraints of several types, and the peer has several names. */
    private static void nested(Random random, int number) throws Exception {
        // Each row has a wide subtree, a narrow one in it, and an excluded one in that.
        String[][] bases = {{"dns:org", "dns:example.org", "dns:b.example.org"}, {"email:.org", "email:example.org", "email:b@example.org"},
            {"ip:0a000000fe000000", "ip:0a000000ff000000", "ip:0a010000ffff0000"}, {"uri:.org", "uri:.example.org", "uri:a.example.org"}};
        List<String> names = Stream.of(DNS.subList(0, 6), EMAIL.subList(0, 5), IP.subList(0, 4), URI.subList(0, 5), COMMON.subList(0, 8)).flatMap(List::stream).toList();
        Chains.print("random constraints " + number, 2, chain -> {
            for (int at : new int[] {1, 2}) {
                List<String> permitted = Stream.of(bases).filter(row -> random.nextInt(3) == 0).map(row -> row[at - 1]).toList();
                List<String> excluded = Stream.of(bases).filter(row -> random.nextInt(4) == 0).map(row -> row[2]).toList();
                chain.at(at).set(Cert.CONSTRAINTS, random.nextBoolean(), Cert.seq(subtrees(false, permitted), subtrees(true, excluded)));
            }
            give(chain.leaf, random.ints(1 + random.nextInt(3), 0, names.size()).mapToObj(names::get).toArray(String[]::new));
        });
    }

    private static void hosts() throws Exception {
        for (String host : List.of("a.example.org", "A.EXAMPLE.ORG", "example.org", "b.a.example.org", "10.0.0.1", "2001:db8::1")) {
            for (String names : List.of("dns:a.example.org", "dns:*.example.org", "dns:a*.example.org", "dns:*.org", "dns:*", "dns:a.example.*",
                    "dns:a.example.org.", "dns:10.0.0.1", "cn:a.example.org", "cn:*.example.org", "cn:10.0.0.1", "cn:a.example.org dns:other.test",
                    "cn:a.example.org ip:0a000001", "uri:https://a.example.org", "ip:20010db8000000000000000000000001", "dns:a.example.org ip:0a00000001",
                    "dns:a.example.org uri:a", "ip:0a000001 email:a@", "subject:CN=a.example.org/CN=other.test", "subject:CN=other.test/CN=a.example.org")) {
                Chains.print(host + " is served by " + names, 0, chain -> {
                    give(chain.leaf, names.split(" "));
                    chain.host = host;
                });
            }
        }
        for (String name : List.of("a_b.example.org", "*.*.org")) {
            Chains.print("a_b.example.org is served by " + name, 0, chain -> {
                give(chain.leaf, "dns:" + name);
                chain.host = "a_b.example.org";
                chain.expectation = "accepts";
            });
        }
    }

    /** The types `cn`, `mail` and `subject` set the subject, and the others are alternative names. */
    private static void give(Cert cert, String... names) {
        for (String name : names) {
            String value = name.substring(name.indexOf(':') + 1);
            if (name.startsWith("cn:")) cert.subject = directory("CN=" + value);
            if (name.startsWith("subject:")) cert.subject = directory(value);
            if (name.startsWith("mail:")) cert.subject = Cert.name(Cert.attribute("1.2.840.113549.1.9.1", Cert.IA5, value));
        }
        byte[][] others = Stream.of(names).filter(name -> !name.matches("(cn|subject|mail):.*")).map(NameChains::encode).toArray(byte[][]::new);
        if (others.length > 0) cert.set(Cert.NAMES, cert.subject.length == 2, Cert.seq(others));
    }

    private static byte[] subtrees(boolean areExcluded, List<String> bases) {
        if (bases.isEmpty()) return new byte[0];
        return Cert.der(areExcluded ? 0xa1 : 0xa0, bases.stream().map(base -> Cert.seq(encode(base))).toArray(byte[][]::new));
    }

    private static byte[] encode(String name) {
        String value = name.substring(name.indexOf(':') + 1);
        return switch (name.substring(0, name.indexOf(':'))) {
            case "other" -> Cert.der(0xa0, Cert.oid(value), Cert.der(0xa0, Cert.der(Cert.UTF8, Cert.ascii("a"))));
            case "email" -> Cert.der(0x81, Cert.ascii(value));
            case "dns" -> Cert.der(0x82, Cert.ascii(value));
            case "x400" -> Cert.der(0xa3, Cert.seq());
            case "dir" -> Cert.der(0xa4, directory(value));
            case "edi" -> Cert.der(0xa5, Cert.der(0xa1, Cert.der(Cert.UTF8, Cert.ascii(value))));
            case "uri" -> Cert.der(0x86, Cert.ascii(value));
            case "ip" -> Cert.der(0x87, HexFormat.of().parseHex(value));
            default -> Cert.der(0x88, java.util.Arrays.copyOfRange(Cert.oid(value), 2, Cert.oid(value).length));
        };
    }

    /** Reads `O=Acme/CN=t61~app`, in which the second value is a T61String. */
    private static byte[] directory(String text) {
        var tags = java.util.Map.of("printable", Cert.PRINTABLE, "t61", Cert.T61, "bmp", Cert.BMP, "universal", Cert.UNIVERSAL);
        return Cert.name(Stream.of(text.split("/")).filter(part -> !part.isEmpty()).map(part -> {
            String[] value = part.substring(part.indexOf('=') + 1).split("~");
            return Cert.attribute(part.startsWith("O=") ? Cert.O : Cert.CN, value.length > 1 ? tags.get(value[0]) : Cert.UTF8, value[value.length - 1]);
        }).toArray(byte[][]::new));
    }
}

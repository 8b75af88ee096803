#!/usr/bin/env bash
# Writes chains.pem for tests/chains.rs, with OpenSSL 3.0 (later releases issue no version 1 certificates).
# A line "# NAME" precedes each certificate or key. The keys protect nothing.
set -euo pipefail
out=$(realpath "$(dirname "$0")")/chains.pem
cd "$(mktemp -d)"
trap 'rm -r "$PWD"' EXIT
: > "$out"
echo 01 > serial
printf '%s\n' '[ca]' default_ca=own '[own]' database=index serial=serial new_certs_dir=. policy=any preserve=yes \
  '[any]' O=optional CN=optional > ca.conf

key() { openssl genpkey -quiet -algorithm "$2" -pkeyopt "$3" -out "$1.key"; }
for curve in 256 384 521; do key "p$curve" EC "ec_paramgen_curve:P-$curve"; done
for name in root sub other leaf; do key $name EC ec_paramgen_curve:P-256; done
for bits in 1024 2048; do key "rsa$bits" RSA "rsa_keygen_bits:$bits"; done
key leaf521 EC ec_paramgen_curve:P-521
for name in leaf leaf521; do { echo "# $name.key"; cat $name.key; } >> "$out"; done

# issue NAME KEY ISSUER [EXTENSION…]. Without extensions the certificate has version 1.
issue() {
  local name=$1 key=$2 issuer=$3 options=()
  shift 3
  cp "$key.key" "$name.signer"
  printf '%s\n' '[req]' "string_mask=${MASK:-utf8only}" distinguished_name=dn '[dn]' > req.conf
  openssl req -new -config req.conf -key "$key.key" -subj "${SUBJECT:-/O=Acme/CN=$name}" -out request
  if [ $# -gt 0 ]; then printf '%s\n' "$@" > extensions; options+=(-extfile extensions); fi
  if [ "$issuer" = self ]; then options+=(-selfsign -keyfile "$key.key"); else options+=(-cert "$issuer.crt" -keyfile "$issuer.signer"); fi
  if [ -n "${SALT:-}" ]; then options+=(-sigopt rsa_padding_mode:pss -sigopt "rsa_pss_saltlen:$SALT"); fi
  : > index
  openssl ca -batch -notext -config ca.conf -md "${MD:-sha256}" -startdate "${FROM:-20200101000000Z}" \
    -enddate "${UNTIL:-21200101000000Z}" -in request -out "$name.crt" "${options[@]}" 2> log || { cat log >&2; exit 1; }
  { echo "# $name"; cat "$name.crt"; } >> "$out"
}
CA=basicConstraints=critical,CA:TRUE
HOST=subjectAltName=DNS:broker.example
ANY=extendedKeyUsage=anyExtendedKeyUsage

issue root root self $CA
SUBJECT=/O=Acme/CN=root issue impostor other self $CA
SUBJECT=/O=ACME/CN=root MASK=MASK:2 issue renewed root self $CA
issue v1-root other self
issue rsa1024 rsa1024 self $CA
issue rsa2048 rsa2048 self $CA
issue p384 p384 self $CA
issue p521 p521 self $CA

issue plain leaf root $HOST
SUBJECT=/CN=broker.example issue v1 leaf root
SUBJECT=/CN=broker.example issue v1-by-v1-root leaf v1-root
SUBJECT=/CN=broker.example UNTIL=20210101000000Z issue v1-expired leaf root
SUBJECT=/CN=broker.example FROM=21190101000000Z issue v1-future leaf root
issue ca-true leaf root $HOST $CA
issue any-usage leaf root $HOST $ANY
UNTIL=20210101000000Z issue any-usage-expired leaf root $HOST $ANY
issue policies leaf root $HOST certificatePolicies=critical,1.2.3.4
issue unknown-critical leaf root $HOST 1.2.3.4=critical,DER:0500
issue mail-only leaf root $HOST extendedKeyUsage=emailProtection
issue server-only leaf root $HOST extendedKeyUsage=serverAuth
issue signs-only-certificates leaf root $HOST $CA keyUsage=keyCertSign
issue agrees-only leaf root $HOST keyUsage=critical,keyAgreement
issue critical-netscape leaf root $HOST nsCertType=critical,client,server
issue qualified leaf root $HOST certificatePolicies=critical,@policy '[policy]' policyIdentifier=1.2.3.4 CPS=http://ca.example/
issue own-p521 leaf521 root $HOST
MD=sha512 issue sha512 leaf root $HOST
MD=sha512 issue by-p384 leaf p384 $HOST
MD=sha512 issue by-p521 leaf p521 $HOST
issue by-p521-sha256 leaf p521 $HOST
MD=sha1 issue ecdsa-sha1 leaf root $HOST
MD=sha1 issue rsa-sha1 leaf rsa2048 $HOST
MD=sha1 UNTIL=20210101000000Z issue rsa-sha1-expired leaf rsa2048 $HOST
MD=md5 issue rsa-md5 leaf rsa2048 $HOST
SALT=max issue pss-long-salt leaf rsa2048 $HOST
SALT=0 MD=sha1 issue pss-sha1 leaf rsa2048 $HOST
issue by-rsa1024 leaf rsa1024 $HOST

# Intermediates, and certificates that only pretend to be one. Each has signed the certificate "by-NAME".
intermediate() { issue "$1" sub "${@:2}"; issue "by-$1" leaf "$1" $HOST $ANY; }
intermediate sub root $CA,pathlen:0
intermediate too-deep sub $CA
intermediate end-entity root basicConstraints=CA:FALSE
intermediate no-constraints root $HOST
intermediate v1-entity root
intermediate no-cert-sign root $CA keyUsage=digitalSignature
UNTIL=20210101000000Z issue expired-sub sub root $CA
issue by-expired-sub leaf expired-sub $HOST $ANY
intermediate mail-sub root $CA extendedKeyUsage=emailProtection
intermediate explicit-policy root $CA certificatePolicies=1.2.3.4 policyConstraints=critical,requireExplicitPolicy:0
intermediate within-dns root $CA 'nameConstraints=critical,permitted;DNS:example'
intermediate outside-dns root $CA 'nameConstraints=critical,permitted;DNS:elsewhere'
intermediate excluded-dns root $CA 'nameConstraints=critical,excluded;DNS:broker.example'
intermediate within-directory root $CA 'nameConstraints=critical,permitted;dirName:base' '[base]' O=Acme
intermediate outside-directory root $CA 'nameConstraints=critical,permitted;dirName:base' '[base]' O=Other
intermediate uri-sub root $CA 'nameConstraints=critical,permitted;URI:example.org'
issue within-uri leaf uri-sub $HOST,URI:spiffe://example.org/app
issue outside-uri leaf uri-sub $HOST,URI:spiffe://example.com/app
issue with-policy leaf explicit-policy $HOST certificatePolicies=1.2.3.4
issue plain-by-end-entity leaf end-entity $HOST
issue plain-by-no-cert-sign leaf no-cert-sign $HOST
issue wildcard-by-excluded-dns leaf excluded-dns 'subjectAltName=DNS:b*.example'
SUBJECT=/CN=broker.example issue common-name-by-outside-dns leaf outside-dns basicConstraints=CA:FALSE

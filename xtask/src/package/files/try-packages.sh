# Installs and starts both packages in an overlay of this machine's root directory, which stays unchanged.
# $1 an empty directory, $2 the Debian package, $3 the archive
set -e
mount --make-rprivate /
ip link set lo up
mkdir -p "$1/upper" "$1/work" "$1/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$1/root"
mount -t proc proc "$1/root/proc"
mount --bind /dev "$1/root/dev"
cp "$2" "$1/root/zwirn.deb"
cp "$3" "$1/root/zwirn.tgz"
cat > "$1/root/try.sh" <<'SCRIPT'
set -e
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
# "set -e" has no effect in a function that is followed by "||".
write_and_read() {
  "$1/kafka-topics$2" --bootstrap-server localhost:9092 --create --topic try &&
  echo "$3" | "$1/kafka-console-producer$2" --bootstrap-server localhost:9092 --topic try &&
  read=$("$1/kafka-console-consumer$2" --bootstrap-server localhost:9092 --topic try --from-beginning --max-messages 1 --timeout-ms 20000) &&
  [ "$read" = "$3" ]
}
cd /
check_config_mode() {
  mode=$(stat -c '%a %U %G' /etc/zwirn/server.properties)
  [ "$mode" = '640 root zwirn' ] || { echo "server.properties has the mode $mode after $1"; exit 1; }
}
# A minimal system does not unpack man pages, so the package's own list is checked.
dpkg-deb --contents zwirn.deb > contents
for file in man/man1/zwirn-topics.1 bash-completion/completions/zwirn zsh/vendor-completions/_zwirn fish/vendor_completions.d/zwirn.fish; do
  grep -q "usr/share/$file\$" contents || { echo "the package lacks $file"; exit 1; }
done
dpkg --install zwirn.deb
check_config_mode 'the installation'
chmod 644 /etc/zwirn/server.properties
dpkg --install zwirn.deb
check_config_mode 'an upgrade'
unit=/usr/lib/systemd/system/zwirn@.service
if command -v systemd-analyze >/dev/null; then systemd-analyze verify "$unit"; fi
command=$(sed -n 's/^ExecStart=//p' "$unit" | sed 's/%i/server/')
setpriv --reuid=zwirn --regid=zwirn --clear-groups $command > /service.log 2>&1 &
write_and_read /usr/bin '' 'from the package' || { cat /service.log; exit 1; }
kill $!
wait $!
grep -q 'stopped' /service.log
dpkg --remove zwirn

export KAFKA_HOME=/home-of-kafka LOG_DIR=/archive-log
mkdir $KAFKA_HOME
tar -xzf zwirn.tgz -C $KAFKA_HOME --strip-components=1
$KAFKA_HOME/bin/kafka-storage.sh format --standalone -t "$($KAFKA_HOME/bin/kafka-storage.sh random-uuid)" \
  -c $KAFKA_HOME/config/server.properties
$KAFKA_HOME/bin/kafka-server-start.sh -daemon $KAFKA_HOME/config/server.properties
write_and_read $KAFKA_HOME/bin .sh 'from the archive' || { cat /archive-log/*; exit 1; }
$KAFKA_HOME/bin/kafka-server-stop.sh
SCRIPT
exec chroot "$1/root" sh /try.sh

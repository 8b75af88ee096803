//! The root directories of the container images.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::missing::download;
use acceptance::platform::Platform;
use acceptance::process::{output, run};

use super::oci::Image;
use super::{link, make_dir, put, set_mode};

pub const ARCHIVE: &str = "zwirn-image.tar";
/// Test kits compare an image's tag with releases of the Confluent Platform, of which 8.0.0 was the first without ZooKeeper.
const NAMES: [&str; 2] = ["zwirn:latest", "zwirn:8.0.0"];
/// Start commands and health checks in compose files call a shell, `nc` and the programs of busybox. The binary needs
/// libgcc-s1.
const PACKAGES: [&str; 8] =
    ["libc6", "libgcc-s1", "bash", "libtinfo6", "busybox", "netcat-openbsd", "libbsd0", "libmd0"];
/// The parts of these packages that the image does not need. `ARCH` stands for the architecture.
const REMOVED: [&str; 8] = [
    "usr/share",
    "usr/lib/ARCH-linux-gnu/gconv",
    "usr/lib/ARCH-linux-gnu/audit",
    "usr/lib/systemd",
    "etc/skel",
    "etc/ld.so.conf.d",
    "usr/bin/bashbug",
    "usr/bin/localedef",
];
/// The paths of other images' start scripts and tools, which become links to the binary.
const LINKS: [&str; 9] = [
    "__cacert_entrypoint.sh",
    "etc/kafka/docker/run",
    "etc/confluent/docker/run",
    "etc/confluent/docker/launch",
    "opt/bitnami/scripts/kafka/entrypoint.sh",
    "opt/bitnami/scripts/kafka/run.sh",
    "usr/bin/cub",
    "usr/local/bin/zwirn",
    "zwirn",
];
/// Scripts that users change, call or mount over. Commands appended to `configure` can read the node's `server.properties`.
const SCRIPTS: [(&str, &str); 5] = [
    // Users mount their own scripts at these two paths. A mount follows links, and would hide the binary.
    ("entrypoint.sh", "#!/bin/sh\nexec /opt/bitnami/scripts/kafka/entrypoint.sh \"$@\"\n"),
    ("run.sh", "#!/bin/sh\nexec /opt/bitnami/scripts/kafka/run.sh \"$@\"\n"),
    ("etc/confluent/docker/configure", "#!/bin/sh\nzwirn container configure\n"),
    ("etc/confluent/docker/ensure", "#!/bin/sh\n"),
    ("etc/confluent/docker/bash-config", "#!/bin/sh\n"),
];
/// The directories that a node writes to, each with the user of the image that it comes from.
const OWNED: [(&str, u32); 4] =
    [("var/lib/kafka", 1000), ("opt/kafka/config", 1000), ("opt/kafka/logs", 1000), ("bitnami", 1001)];
const USERS: &str = "root:x:0:0:root:/root:/bin/bash\nappuser:x:1000:1000::/opt/kafka:/bin/bash\n\
                     kafka:x:1001:0::/opt/kafka:/bin/bash\n";
const GROUPS: &str = "root:x:0:\nappuser:x:1000:\nkafka:x:1001:\n";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/opt/kafka/bin";

/// Builds the image that replaces Kafka's images. It has a shell and common tools.
pub fn debian(repository: &Path, binary: &Path) -> Result<PathBuf, String> {
    debian_in(repository, &super::dir(repository)?, binary)
}

pub fn debian_in(repository: &Path, dir: &Path, binary: &Path) -> Result<PathBuf, String> {
    let platform = Platform::of_linux(binary)?;
    if !platform.is_native() {
        let (binary, arch) = (binary.display(), platform.debian);
        return Err(format!(
            "{binary} is for {arch}. The image uses this machine's Debian packages, so build it on {arch}"
        ));
    }
    let root = dir.join("image");
    super::fresh(&root)?;
    for merged in ["bin", "sbin", "lib", "lib64"] {
        make_dir(&root.join("usr").join(merged))?;
        link(&format!("usr/{merged}"), &root.join(merged))?;
    }
    for package in packages(&dir.join("debian"))? {
        let mut unpack = Command::new("sh");
        unpack.args(["-c", r#"dpkg-deb --fsys-tarfile "$1" | tar -x --keep-directory-symlink -C "$2""#, "sh"]);
        run({
            unpack.arg(package).arg(&root);
            unpack
        })?;
    }
    for path in REMOVED.map(|path| root.join(path.replace("ARCH", platform.arch))) {
        let _ = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path));
    }
    let mut applets = Command::new(root.join("usr/bin/busybox"));
    applets.arg("--list");
    for applet in output(applets)?.lines() {
        let path = root.join("usr/bin").join(applet);
        // bash and OpenBSD's netcat take precedence over busybox.
        if path.symlink_metadata().is_err() && applet != "busybox" {
            link("busybox", &path)?;
        }
    }
    for shell in ["sh", "nc"] {
        let path = root.join("usr/bin").join(shell);
        let _ = fs::remove_file(&path);
        link(if shell == "sh" { "bash" } else { "nc.openbsd" }, &path)?;
    }
    add_zwirn(repository, &root, binary, dir)?;
    let archive = dir.join(ARCHIVE);
    let image = Image {
        architecture: platform.debian,
        names: &NAMES,
        command: &["/etc/kafka/docker/run"],
        path: PATH,
        owned: &OWNED,
    };
    image.write(&root, &dir.join("image-parts"), &archive)?;
    Ok(archive)
}

/// Builds the image that contains only the binary.
pub fn binary_only(repository: &Path, binary: &Path) -> Result<PathBuf, String> {
    let dir = super::dir(repository)?;
    let root = dir.join("static-image");
    super::fresh(&root)?;
    add_zwirn(repository, &root, binary, &dir)?;
    let archive = dir.join("zwirn-static-image.tar");
    let architecture = Platform::of_linux(binary)?.debian;
    let image =
        Image { architecture, names: &["zwirn:static"], command: &["/zwirn", "container"], path: PATH, owned: &OWNED };
    image.write(&root, &dir.join("static-image-parts"), &archive)?;
    Ok(archive)
}

fn packages(dir: &Path) -> Result<Vec<PathBuf>, String> {
    make_dir(dir)?;
    let downloaded = || -> Vec<PathBuf> {
        let files = fs::read_dir(dir).into_iter().flatten().flatten();
        let files: Vec<PathBuf> = files.map(|entry| entry.path()).collect();
        let of = |name: &&str| {
            let start = format!("{name}_");
            files.iter().find(|file| file.file_name().is_some_and(|f| f.to_string_lossy().starts_with(&start))).cloned()
        };
        PACKAGES.iter().filter_map(of).collect()
    };
    if downloaded().len() < PACKAGES.len() {
        let apt = |args: &[&str]| {
            let mut apt = Command::new("apt-get");
            apt.current_dir(dir).arg("-qq").args(args);
            run(apt)
        };
        let args: Vec<&str> = ["download"].into_iter().chain(PACKAGES).collect();
        // A new machine has no package lists yet.
        let result = download(|| apt(&args).or_else(|_| apt(&["update"]).and_then(|()| apt(&args))));
        result.map_err(|error| format!("{error}; the image is made of Debian's packages"))?;
    }
    let found = downloaded();
    if found.len() == PACKAGES.len() { Ok(found) } else { Err(format!("{}: packages are missing", dir.display())) }
}

/// Adds the binary under all its names, and the directories that users of other images expect.
fn add_zwirn(repository: &Path, root: &Path, binary: &Path, dir: &Path) -> Result<(), String> {
    for path in
        ["usr/bin", "opt/kafka/bin", "opt/bitnami", "etc/kafka/secrets", "mnt/shared/config", "bitnami/kafka/data"]
    {
        make_dir(&root.join(path))?;
    }
    for (path, _) in OWNED {
        make_dir(&root.join(path))?;
    }
    make_dir(&root.join("var/lib/kafka/data"))?;
    for path in ["tmp", "proc", "dev", "sys", "run"] {
        make_dir(&root.join(path))?;
    }
    set_mode(&root.join("tmp"), 0o1777)?;
    super::strip(binary, &root.join("usr/bin/zwirn"))?;
    for name in super::scripts(repository, binary, &dir.join("scripts"))? {
        link("/usr/bin/zwirn", &root.join("opt/kafka/bin").join(&name))?;
        // Confluent's images have the tools on the path without `.sh`.
        if !name.ends_with(".sh") {
            link("/usr/bin/zwirn", &root.join("usr/bin").join(&name))?;
        }
    }
    for path in LINKS {
        let path = root.join(path);
        make_dir(path.parent().unwrap_or(root))?;
        link("/usr/bin/zwirn", &path)?;
    }
    for (path, text) in SCRIPTS {
        let path = root.join(path);
        put(&path, text)?;
        set_mode(&path, 0o755)?;
    }
    link("/opt/kafka", &root.join("opt/bitnami/kafka"))?;
    link("/opt/kafka/config/server.properties", &root.join("etc/kafka/kafka.properties"))?;
    put(&root.join("etc/passwd"), USERS)?;
    put(&root.join("etc/group"), GROUPS)?;
    put(&root.join("etc/nsswitch.conf"), "hosts: files dns\n")
}

//! Writes a directory as a single-layer image for `docker load`, podman and skopeo. The archive has the OCI layout, and the
//! `manifest.json` that older engines need.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::process::{output, run};
use serde_json::{Value, json};

pub struct Image<'a> {
    pub architecture: &'a str,
    /// The image's names, each with its tag.
    pub names: &'a [&'a str],
    pub command: &'a [&'a str],
    pub path: &'a str,
    /// Directories and their owners. Everything else belongs to root.
    pub owned: &'a [(&'a str, u32)],
}

impl Image<'_> {
    /// `work` is a scratch directory, which this call empties and removes.
    pub fn write(&self, root: &Path, work: &Path, archive: &Path) -> Result<(), String> {
        super::fresh(work)?;
        let blobs = work.join("blobs/sha256");
        fs::create_dir_all(&blobs).map_err(|error| format!("{}: {error}", blobs.display()))?;
        let layer = work.join("layer.tar");
        self.tar(root, &layer)?;
        let diff = digest(&layer)?;
        let mut gzip = Command::new("gzip");
        gzip.args(["-6", "-n"]).arg(&layer);
        run(gzip)?;
        let layer = add(&blobs, &work.join("layer.tar.gz"))?;
        let config = json!({
            "architecture": self.architecture,
            "os": "linux",
            "config": {
                "Env": [format!("PATH={}", self.path)],
                "Cmd": self.command,
                "ExposedPorts": { "9092/tcp": {} },
                "Volumes": { "/var/lib/kafka/data": {} },
                "StopSignal": "SIGTERM",
            },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{diff}")] },
        });
        let config = add_json(work, &blobs, &config)?;
        let part = |kind: &str, blob: &Blob| json!({ "mediaType": kind, "digest": format!("sha256:{}", blob.digest), "size": blob.size });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": part("application/vnd.oci.image.config.v1+json", &config),
            "layers": [part("application/vnd.oci.image.layer.v1.tar+gzip", &layer)],
        });
        let manifest = add_json(work, &blobs, &manifest)?;
        let entry = |name: &&str| {
            let mut entry = part("application/vnd.oci.image.manifest.v1+json", &manifest);
            entry["annotations"] = json!({
                "io.containerd.image.name": format!("docker.io/library/{name}"),
                "org.opencontainers.image.ref.name": name.rsplit(':').next(),
            });
            entry
        };
        let entries: Vec<Value> = self.names.iter().map(entry).collect();
        let path = |blob: &Blob| format!("blobs/sha256/{}", blob.digest);
        put(&work.join("index.json"), &json!({ "schemaVersion": 2, "manifests": entries }))?;
        put(&work.join("oci-layout"), &json!({ "imageLayoutVersion": "1.0.0" }))?;
        let old = json!([{ "Config": path(&config), "RepoTags": self.names, "Layers": [path(&layer)] }]);
        put(&work.join("manifest.json"), &old)?;
        let mut tar = tar();
        tar.arg("-cf").arg(archive).arg("-C").arg(work).args(["oci-layout", "index.json", "manifest.json", "blobs"]);
        run(tar)?;
        fs::remove_dir_all(work).map_err(|error| format!("{}: {error}", work.display()))
    }

    /// The same files give the same bytes.
    fn tar(&self, root: &Path, to: &Path) -> Result<(), String> {
        let mut all = tar();
        all.args(["--owner=0", "--group=0"]).args(self.owned.iter().map(|(dir, _)| format!("--exclude=./{dir}")));
        all.arg("-cf").arg(to).arg("-C").arg(root).arg(".");
        run(all)?;
        for (dir, user) in self.owned {
            let mut more = tar();
            more.args([&format!("--owner={user}"), "--group=0", "--mode=ug+rwX"]);
            more.arg("-rf").arg(to).arg("-C").arg(root).arg(format!("./{dir}"));
            run(more)?;
        }
        Ok(())
    }
}

fn tar() -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--numeric-owner", "--sort=name", "--mtime=@0"]);
    tar
}

struct Blob {
    digest: String,
    size: u64,
}

fn digest(file: &Path) -> Result<String, String> {
    let mut sum = Command::new("sha256sum");
    sum.arg(file);
    Ok(output(sum)?.split(' ').next().unwrap_or_default().to_owned())
}

fn add(blobs: &Path, file: &Path) -> Result<Blob, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", file.display());
    let blob = Blob { digest: digest(file)?, size: fs::metadata(file).map_err(failed)?.len() };
    fs::rename(file, blobs.join(&blob.digest)).map_err(failed)?;
    Ok(blob)
}

fn add_json(work: &Path, blobs: &Path, value: &Value) -> Result<Blob, String> {
    let file: PathBuf = work.join("blob.json");
    put(&file, value)?;
    add(blobs, &file)
}

fn put(file: &Path, value: &Value) -> Result<(), String> {
    fs::write(file, value.to_string()).map_err(|error| format!("{}: {error}", file.display()))
}

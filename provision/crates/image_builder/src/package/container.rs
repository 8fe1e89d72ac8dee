//! The container image: one layer with the server and this machine's copies of the libraries that it needs.
//!
//! The archive is an OCI image layout. It also has the `manifest.json` of `docker save`, which older Docker needs.
//! Paths, user, ports and command are those of etcd's official image, so that manifests and operators work unchanged.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::Hint;
use provision_base::package::PackageRequest;
use serde_json::{Value, json};

use super::tree::{Program, archive, gzip, install_program, link_as, make_parent, set_mode, write_file};
use super::{build_time, etcd_version};
use crate::artifacts::manifest::{self, Package};
use crate::support::binary::Binary;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};

const SERVER: &str = "usr/local/bin/holdfast";
/// Links to the server. Under the last two names it runs only its tools.
const ALIASES: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];
const DIRS: [(&str, u32); 3] = [("tmp", 0o1777), ("var/etcd", 0o755), ("var/lib/etcd", 0o755)];
const FILES: [(&str, &str); 3] = [
    (
        "etc/passwd",
        "root:x:0:0::/:/sbin/nologin\nnonroot:x:65532:65532::/:/sbin/nologin\n",
    ),
    ("etc/group", "root:x:0:\nnonroot:x:65532:\n"),
    ("etc/nsswitch.conf", "hosts: files dns\n"),
];
/// The Debian packages that the image has files of, for their licences and the SBOM.
const PACKAGES: [&str; 3] = ["ca-certificates", "libc6", "libgcc-s1"];
/// The public CAs. This machine's bundle is not used, because it may have private ones.
const PUBLIC_CAS: &str = "/usr/share/ca-certificates/mozilla";
/// `/dev/shm` is writable in every container, also with a read-only root.
const HEALTH_SOCKET: &str = "/dev/shm/holdfast-health";
const SECOND: u64 = 1_000_000_000;

pub(super) struct ContainerImage {
    pub(super) archive: PathBuf,
    pub(super) architecture: &'static str,
    /// Empty unless this machine uses dpkg.
    pub(super) packages: Vec<Package>,
}

pub(super) fn build(request: &PackageRequest, version: &str, work: &Path) -> Result<ContainerImage, ImageError> {
    let server = Program::read(SERVER, &request.holdfast)?;
    let architecture = server.architecture;
    let names = names(version, &etcd_version(server.source)?);
    let (root, layout) = (work.join("container"), work.join("layout"));
    fill_root(&root, &server, request)?;

    let tar = work.join("layer.tar");
    archive(&root, &["."], &tar)?;
    let config = configuration(version, architecture, &digest::of_file(&tar)?);
    let layer = gzip(&tar)?;
    let layer = fs::read(&layer).map_err(file_error("read", &layer))?;
    let layer = add_blob(&layout, "layer.v1.tar+gzip", &layer)?;
    let config = add_blob(&layout, "config.v1+json", config.to_string().as_bytes())?;
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": [layer],
    });
    let manifest = add_blob(&layout, "manifest.v1+json", manifest.to_string().as_bytes())?;

    // An index gives a manifest one name, so it lists the manifest once for each.
    let manifests = names.each_ref().map(|name| {
        let mut entry = manifest.clone();
        entry["annotations"] = json!({
            "org.opencontainers.image.ref.name": name,
            "io.containerd.image.name": name,
        });
        entry
    });
    let for_docker = json!({ "Config": blob_path(&config), "RepoTags": names, "Layers": [blob_path(&layer)] });
    let documents = [
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ("index.json", json!({ "schemaVersion": 2, "manifests": manifests })),
        ("manifest.json", json!([for_docker])),
    ];
    for (path, document) in &documents {
        write_file(&layout, path, document.to_string().as_bytes(), 0o644)?;
    }
    let file = work.join(format!("holdfast-{version}-{architecture}.oci.tar"));
    archive(&layout, &["oci-layout", "index.json", "manifest.json", "blobs"], &file)?;

    let bytes = fs::metadata(&file).map_err(file_error("access", &file))?.len();
    if let Some(limit) = request.container_bytes_max.filter(|limit| bytes > *limit) {
        let message = format!("the image has {bytes} bytes, more than {limit}");
        return Err(ImageError::description("--container-limit", message));
    }

    let mut packages = installed_packages(Path::new("/"), "all");
    packages.extend(installed_packages(
        &Binary::open(server.source)?.system_root(),
        architecture,
    ));
    Ok(ContainerImage {
        archive: file,
        architecture,
        packages,
    })
}

/// Our own name, and one for kubeadm and etcd's operator: kubeadm appends `/etcd` to a repository, and both read the tag
/// as etcd's version.
fn names(version: &str, etcd_version: &str) -> [String; 2] {
    // A tag cannot contain `+`. The label and the name of the file have the commit.
    let release = provision_base::version::release(version);
    [
        format!("localhost/holdfast:{release}"),
        format!("localhost/holdfast/etcd:v{etcd_version}-holdfast.{release}"),
    ]
}

/// Those of [`PACKAGES`] that the system at `root` has for this architecture.
fn installed_packages(root: &Path, architecture: &str) -> Vec<Package> {
    let status = fs::read_to_string(root.join("var/lib/dpkg/status")).unwrap_or_default();
    let mut packages = manifest::packages(&status);
    packages.retain(|package| PACKAGES.contains(&&*package.name) && package.architecture == architecture);
    packages
}

fn fill_root(root: &Path, server: &Program<'_>, request: &PackageRequest) -> Result<(), ImageError> {
    install_program(root, server)?;
    link_as(&root.join(SERVER), &ALIASES)?;

    let copy = |system: &Path, path: &str, mode| {
        let source = system.join(path);
        let content = fs::read(&source).map_err(file_error("read", &source))?;
        write_file(root, path, &content, mode)
    };
    let binary = Binary::open(server.source)?;
    for library in binary.libraries()? {
        copy(&binary.system_root(), &library, 0o755)?;
    }

    // The licences and the certificates are the same for all architectures.
    let this_system = Path::new("/");
    let licences = PACKAGES.map(|package| format!("usr/share/doc/{package}/copyright"));
    for licence in licences.iter().filter(|path| this_system.join(path).exists()) {
        copy(this_system, licence, 0o644)?;
    }
    write_file(root, "etc/ssl/certs/ca-certificates.crt", &public_cas()?, 0o644)?;

    let own = request
        .host_files
        .iter()
        .filter(|file| file.path.ends_with("/copyright"))
        .map(|file| (file.path.trim_start_matches('/'), file.content.as_str()));
    for (path, text) in own.chain(FILES) {
        write_file(root, path, text.as_bytes(), 0o644)?;
    }
    for (dir, mode) in DIRS {
        let dir = root.join(dir);
        make_parent(&dir)?;
        fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
        set_mode(&dir, mode)?;
    }
    Ok(())
}

fn public_cas() -> Result<Vec<u8>, ImageError> {
    let dir = Path::new(PUBLIC_CAS);
    let missing = |_| ImageError::missing("directory", dir, Hint::text("install Debian's ca-certificates"));
    let entries = fs::read_dir(dir).map_err(missing)?;
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.sort();
    let read = |file: &PathBuf| fs::read(file).map_err(file_error("read", file));
    Ok(files.iter().map(read).collect::<Result<Vec<_>, _>>()?.join(&b'\n'))
}

/// `layer` is the digest of the uncompressed layer. The types of `oci-spec` have no place for `Healthcheck`.
fn configuration(version: &str, architecture: &str, layer: &str) -> Value {
    let created = timespec::format_utc(build_time());
    json!({
        "created": created,
        "architecture": architecture,
        "os": "linux",
        "config": {
            "Cmd": ["/usr/local/bin/etcd"],
            "WorkingDir": "/var/lib/etcd",
            "ExposedPorts": { "2379/tcp": {}, "2380/tcp": {} },
            "Env": [
                "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
                format!("HOLDFAST_HEALTH_SOCKET={HEALTH_SOCKET}"),
            ],
            "Healthcheck": {
                "Test": ["CMD", format!("/{SERVER}"), "health", "--socket", HEALTH_SOCKET],
                "Interval": 10 * SECOND,
                "Timeout": 10 * SECOND,
                // Replaying a long log takes time.
                "StartPeriod": 300 * SECOND,
                "Retries": 3,
            },
            "Labels": {
                "org.opencontainers.image.title": "holdfast",
                "org.opencontainers.image.version": version,
                "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
            },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{layer}")] },
        "history": [{ "created": created, "created_by": "provision package" }],
    })
}

/// Stores `content` in the layout, and returns its descriptor.
fn add_blob(layout: &Path, media_type: &str, content: &[u8]) -> Result<Value, ImageError> {
    let sha256 = digest::of_reader(content).map_err(file_error("read", layout))?;
    let descriptor = json!({
        "mediaType": format!("application/vnd.oci.image.{media_type}"),
        "digest": format!("sha256:{sha256}"),
        "size": content.len(),
    });
    write_file(layout, &blob_path(&descriptor), content, 0o644)?;
    Ok(descriptor)
}

fn blob_path(descriptor: &Value) -> String {
    let digest = descriptor["digest"].as_str().unwrap_or_default();
    format!("blobs/{}", digest.replace(':', "/"))
}

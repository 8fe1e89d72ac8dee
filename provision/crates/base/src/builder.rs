//! The command line of the image builder, `provision-image`, which is a separate binary.
//!
//! `provision image` forwards its arguments to the builder. Both binaries parse the arguments with this definition, so
//! that `provision` has the help, manual pages and completions of all commands.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The name of the builder's binary.
pub const PROGRAM: &str = "provision-image";
/// The Debian package that contains the builder.
pub const PACKAGE: &str = "holdfast-image";
/// The environment variable with the path of the calling `provision`, which is the binary that is installed in the
/// image.
pub const CALLER_ENV: &str = "PROVISION_PROGRAM";
/// The description of the image that is built unless another is named.
pub const DEFAULT_IMAGE: &str = "images/single";
/// The directory of the appliance unless another is named.
pub const DEFAULT_APPLIANCE_DIR: &str = "target/appliance";
/// The directory of the local cluster unless another is named.
pub const DEFAULT_CLUSTER_DIR: &str = "target/cluster";

/// The builder's subcommands.
#[derive(Debug, Subcommand)]
pub enum BuilderCommand {
    /// Build an image: base system, Packer, compression, manifest
    Build(BuildArguments),
    /// Boot an image and test it, without modifying the file
    Test(TestArguments),
    /// Start an image as a persistent appliance, fetch its client files, and put and get a key with them
    Start(StartArguments),
    /// Stop the appliance and keep its disk
    Stop(StopArguments),
    /// Start three local VMs from the cluster image and seeds, and put and get a key through different members
    StartCluster(StartClusterArguments),
    /// Stop the local cluster and keep its disks
    StopCluster(StopClusterArguments),
    /// Write this release's image descriptions and Packer files to a directory, for customisation
    Export(ExportArguments),
    /// Sign an image with an OpenSSH key
    Sign(SignArguments),
    /// Verify the checksums of an image and its metadata files, and their signature
    Verify(VerifyArguments),
    /// Compare the files, packages and size of two images, ignoring timestamps
    Diff(DiffArguments),
    /// Build only the base system: plain Debian on a bootable disk
    Base(BaseArguments),
    /// Prepare everything that `packer build` needs: base system, binaries, SSH key, template
    Inputs(BuildArguments),
}

/// Arguments of `image diff`.
#[derive(Debug, Args)]
pub struct DiffArguments {
    /// An image, or a directory with a root file system
    #[arg(value_name = "FIRST")]
    pub first: PathBuf,
    /// The image or directory to compare it with
    #[arg(value_name = "SECOND")]
    pub second: PathBuf,
    /// Scratch directory; holds one unpacked image at a time
    #[arg(long, value_name = "DIR", default_value = "target/image-diff")]
    pub work: PathBuf,
}

/// Arguments of `image base`.
#[derive(Debug, Args)]
pub struct BaseArguments {
    /// debian-13, debian-12, or a directory with a system.toml [default: debian-13]
    #[arg(long, value_name = "DIR")]
    pub system: Option<PathBuf>,
    /// The key `mirror` of an image, which a build passes through sudo
    #[arg(long, hide = true)]
    pub mirror: Option<String>,
    /// The key `security_mirror` of that image
    #[arg(long, hide = true)]
    pub security_mirror: Option<String>,
    /// Output and cache directories.
    #[command(flatten)]
    pub places: OutputDirs,
}

/// Output and cache directories.
#[derive(Debug, Args)]
pub struct OutputDirs {
    /// Directory for the image and intermediate files
    #[arg(long, value_name = "DIR", default_value = "target/images")]
    pub out: PathBuf,
    /// Cache directory, reused by later builds
    #[arg(long, value_name = "DIR", default_value = "target/images/cache")]
    pub cache: PathBuf,
}

/// Arguments of `image build` and `image inputs`.
#[derive(Debug, Args)]
pub struct BuildArguments {
    /// single, cluster, or a directory with an image.toml
    #[arg(long, value_name = "DIR", default_value = DEFAULT_IMAGE)]
    pub image: PathBuf,
    /// Output and cache directories.
    #[command(flatten)]
    pub places: OutputDirs,
    /// The server binary [default: target/release/holdfast, else the one next to this binary or in PATH]
    #[arg(long, value_name = "FILE")]
    pub holdfast: Option<PathBuf>,
    /// The provisioner binary for the guest [default: this binary]
    #[arg(long, value_name = "FILE")]
    pub provision: Option<PathBuf>,
    /// Directory with the Packer template
    #[arg(long, value_name = "DIR", default_value = "packer/image")]
    pub template: PathBuf,
    /// QEMU accelerator for the guest
    #[arg(long, value_enum, default_value = "auto")]
    pub accelerator: AcceleratorChoice,
    /// Rebuild even if the inputs are unchanged
    #[arg(long)]
    pub force: bool,
    /// Also write the image in these formats
    #[arg(long, value_enum, value_name = "FORMAT", value_delimiter = ',')]
    pub format: Vec<ImageFormat>,
    /// The same as --format raw
    #[arg(long)]
    pub raw: bool,
    /// Sign the checksums with this OpenSSH key
    #[arg(long, value_name = "FILE")]
    pub sign: Option<PathBuf>,
}

/// Arguments of `image export`.
#[derive(Debug, Args)]
pub struct ExportArguments {
    /// Directory in which `images/` and `packer/` are created
    #[arg(value_name = "DIR", default_value = ".")]
    pub into: PathBuf,
}

/// Arguments of `image sign`.
#[derive(Debug, Args)]
pub struct SignArguments {
    /// The image file
    #[arg(value_name = "IMAGE")]
    pub image_file: PathBuf,
    /// Private key, or the public key of a key held by ssh-agent
    #[arg(long, value_name = "FILE")]
    pub key: PathBuf,
}

/// Arguments of `image verify`.
#[derive(Debug, Args)]
pub struct VerifyArguments {
    /// The image file
    #[arg(value_name = "IMAGE")]
    pub image_file: PathBuf,
    /// Trusted signers: a file of lines `NAME ssh-ed25519 AAAA…`, see "allowed signers" in ssh-keygen(1)
    #[arg(long, value_name = "FILE", required_unless_present = "digests_only")]
    pub signers: Option<PathBuf>,
    /// Verify checksums only; does not detect tampering
    #[arg(long, conflicts_with = "signers")]
    pub digests_only: bool,
}

/// Arguments of `image test`.
#[derive(Debug, Args)]
pub struct TestArguments {
    /// The image file
    #[arg(value_name = "IMAGE")]
    pub image_file: PathBuf,
    /// single, cluster, or a directory with an image.toml, including its checks and budget
    #[arg(long, value_name = "DIR", default_value = DEFAULT_IMAGE)]
    pub image: PathBuf,
    /// Directory for logs, transcript.txt (every command run in the guests), report.json and report.junit.xml
    #[arg(long, value_name = "DIR", default_value = "target/image-test")]
    pub work: PathBuf,
    /// The etcdctl binary [default: target/etcd/3.5/etcdctl, else from PATH]
    #[arg(long, value_name = "FILE")]
    pub etcdctl: Option<PathBuf>,
    /// QEMU accelerator for the guest
    #[arg(long, value_enum, default_value = "auto")]
    pub accelerator: AcceleratorChoice,
    /// UEFI firmware for the second boot [default: one with Secure Boot, if ovmf is installed]
    #[arg(long, value_name = "FILE")]
    pub firmware: Option<PathBuf>,
    /// Memory of the guest, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = memory())]
    pub memory: u32,
}

/// Arguments of `image start`.
#[derive(Debug, Args)]
pub struct StartArguments {
    /// The image file
    #[arg(value_name = "IMAGE")]
    pub image_file: PathBuf,
    /// The appliance's directory.
    #[command(flatten)]
    pub place: StopArguments,
    /// The seed for its first boot: user data, such as a file that begins with #provision, or a seed disk
    #[arg(long, value_name = "FILE")]
    pub seed: Option<PathBuf>,
    /// Put and get the key with this etcdctl instead of holdfast
    #[arg(long, value_name = "FILE")]
    pub etcdctl: Option<PathBuf>,
    /// QEMU accelerator for the guest
    #[arg(long, value_enum, default_value = "auto")]
    pub accelerator: AcceleratorChoice,
    /// Memory of the guest, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 2048, value_parser = memory())]
    pub memory: u32,
}

/// Arguments of `image stop`.
#[derive(Debug, Args)]
pub struct StopArguments {
    /// Directory for the appliance's disk, SSH key, client files and logs
    #[arg(long, value_name = "DIR", default_value = DEFAULT_APPLIANCE_DIR)]
    pub folder: PathBuf,
}

/// Arguments of `image start-cluster`.
#[derive(Debug, Args)]
pub struct StartClusterArguments {
    /// The cluster image
    #[arg(value_name = "IMAGE")]
    pub image_file: PathBuf,
    /// The cluster's directory.
    #[command(flatten)]
    pub place: StopClusterArguments,
    /// QEMU accelerator for the guests
    #[arg(long, value_enum, default_value = "auto")]
    pub accelerator: AcceleratorChoice,
    /// Memory of each guest, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = memory())]
    pub memory: u32,
}

/// Arguments of `image stop-cluster`.
#[derive(Debug, Args)]
pub struct StopClusterArguments {
    /// Directory for the cluster's file, seeds, disks, keys and logs
    #[arg(long, value_name = "DIR", default_value = DEFAULT_CLUSTER_DIR)]
    pub folder: PathBuf,
}

/// The file format of a disk image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ImageFormat {
    /// Compressed, for QEMU, libvirt, Proxmox and OpenStack; always written
    Qcow2,
    /// A sparse raw disk, to write onto a server's disk
    Raw,
    /// Stream-optimised, for import into VMware and VirtualBox
    Vmdk,
    /// Dynamic, for Hyper-V
    Vhdx,
}

impl ImageFormat {
    /// All formats. The others are converted from the first.
    pub const ALL: [ImageFormat; 4] = [Self::Qcow2, Self::Raw, Self::Vmdk, Self::Vhdx];

    /// The file extension, which is also QEMU's name for the format.
    pub fn name(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Raw => "raw",
            Self::Vmdk => "vmdk",
            Self::Vhdx => "vhdx",
        }
    }
}

/// The QEMU accelerator for guests.
#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum AcceleratorChoice {
    /// KVM if a test boot succeeds, else emulation
    Auto,
    /// KVM, without a test boot
    Kvm,
    /// Emulation
    Tcg,
}

/// The minimum memory of a guest. A guest with less memory does not boot.
const MEMORY_MIB_MIN: i64 = 256;

fn memory() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(MEMORY_MIB_MIN..)
}

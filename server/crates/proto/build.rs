//! Compiles the .proto files without `protoc`.

use std::error::Error;
use std::fmt::Write;

use prost::Message;
use prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, MethodDescriptor, Value};

const FILES: [&str; 15] = [
    "auth.proto",
    "election.proto",
    "health.proto",
    "kv.proto",
    "lease.proto",
    "level.proto",
    "load.proto",
    "lock.proto",
    "membership.proto",
    "past.proto",
    "quota.proto",
    "raft_internal.proto",
    "rpc.proto",
    "space.proto",
    "conditions.proto",
];

/// Server and client code requires tonic. Messages do not.
const FEATURE_GATE: &str = "#[cfg(feature = \"grpc\")]";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=.");
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_source_info(true).include_imports(true);
    let descriptors = compiler.open_files(FILES)?.file_descriptor_set();
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("rules.rs"), generate_rules(&compiler.descriptor_pool())?)?;
    std::fs::write(
        out.join("descriptors"),
        with_etcd_field_names(descriptors.clone()).encode_to_vec(),
    )?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false)
        .server_mod_attribute(".", FEATURE_GATE)
        .client_mod_attribute(".", FEATURE_GATE)
        .include_file("proto.rs")
        .compile_fds(descriptors)?;
    Ok(())
}

/// Generates the Rust constant with the rules of all methods.
fn generate_rules(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let mut text = "/// The rules of all methods.\npub const RULES: &[Rules] = &[\n".to_owned();
    for method in pool
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>())
    {
        let name = method.full_name().to_owned();
        let rules = method_rules(pool, &method);
        let (access, learner, paths) =
            rules.ok_or_else(|| format!("{name} has no option (holdfastpb.rules) with an access"))?;
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        writeln!(
            text,
            "Rules {{ method: {path:?}, access: Access::{access}, learner: {learner}, paths: &{paths:?} }},"
        )?;
    }
    text.push_str("];\n");
    Ok(text)
}

/// The access level of a method, whether learners serve it, and its gateway paths.
fn method_rules(pool: &DescriptorPool, method: &MethodDescriptor) -> Option<(&'static str, bool, Vec<String>)> {
    let extension = pool.get_extension_by_name("holdfastpb.rules")?;
    let options = method.options();
    let rules = options.get_extension(&extension);
    let rules = rules.as_message()?;
    let access = match rules.get_field_by_name("access")?.as_enum_number()? {
        1 => "Anybody",
        2 => "User",
        3 => "Root",
        4 => "ByRequest",
        _ => return None,
    };
    let learner = rules.get_field_by_name("learner")?.as_bool()?;
    let paths = rules.get_field_by_name("path")?;
    let paths = paths.as_list()?.iter().filter_map(Value::as_str);
    Some((access, learner, paths.map(str::to_owned).collect()))
}

/// Restores etcd's field names in the descriptors. The .proto files rename fields with consecutive capitals, because
/// the generated Rust names would be unreadable.
fn with_etcd_field_names(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    const NAMES: [(&str, &str); 2] = [("peer_urls", "peerURLs"), ("client_urls", "clientURLs")];
    for message in descriptors.file.iter_mut().flat_map(|file| &mut file.message_type) {
        for field in &mut message.field {
            for (own, etcds) in NAMES {
                if field.name() == own {
                    field.name = Some(etcds.to_owned());
                    field.json_name = Some(etcds.to_owned());
                }
            }
        }
    }
    descriptors
}

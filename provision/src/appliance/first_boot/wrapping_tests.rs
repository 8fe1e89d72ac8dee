//! From the bytes of user data to its meaning. `provision/tests/bake_and_boot/install` does the same with real cloud-init.

use std::io::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::prelude::*;

use super::cloud_config::FileContent;
use super::identity::{identify, is_further_part};
use super::inputs::{BootInputs, Seed};
use super::parts::{SEED_BYTES_MAX, unpack};
use super::seed_data::SeedData;
use super::seed_files::combine;
use crate::config::values_of;
use crate::paths::USER_DATA_LAYER;

const SETTINGS: &str = "#provision\n[[clients]]\nname = \"web\"\nwrite = [\"/wéb/\"]\n";
const SITE: &str = "/etc/holdfast/provision.d/70-site.toml";
const SCRIPT: &[u8] = b"#!/bin/sh\n#provision\necho caf\xe9\n";

pub(super) fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(data).expect("memory");
    encoder.finish().expect("memory")
}

/// Each part has its headers and its body.
pub(super) fn multipart(boundary: &str, parts: &[(&str, &[u8])]) -> Vec<u8> {
    let head = format!("Content-Type: multipart/mixed; boundary=\"{boundary}\"\nMIME-Version: 1.0\r\n\r\n");
    let mut message = head.into_bytes();
    for (headers, body) in parts {
        let end = if headers.is_empty() { "" } else { "\r\n" };
        message.extend(format!("--{boundary}\r\n{headers}{end}\r\n").bytes());
        message.extend(*body);
        message.extend(b"\r\n");
    }
    message.extend(format!("--{boundary}--\r\n").bytes());
    message
}

fn base64(data: &[u8]) -> Vec<u8> {
    let digits = BASE64_STANDARD.encode(data).into_bytes();
    digits.chunks(76).collect::<Vec<_>>().join(&b'\n')
}

const WRAPPINGS: usize = 9;

/// Wraps the data in one of [`WRAPPINGS`] ways, where possible beside parts that are not for Holdfast.
fn wrap(data: &[u8], wrapping: usize, depth: usize) -> Vec<u8> {
    let beside_others = |headers: &str, body: &[u8]| {
        let foreign: (&str, &[u8]) = ("Content-Type: text/cloud-config", b"timezone: UTC\n");
        multipart(&format!("=={depth}=="), &[foreign, (headers, body), ("", SCRIPT)])
    };
    let as_string = || {
        let text = String::from_utf8(data.to_vec()).or_else(|_| String::from_utf8(base64(data)));
        serde_json::Value::from(text.expect("ASCII"))
    };
    match wrapping {
        0 => gzip(data),
        1 => base64(data),
        2 => beside_others("Content-Type: text/plain", data),
        3 => beside_others("Content-Transfer-Encoding: base64", &base64(data)),
        4 => {
            let quoted: String = data.iter().map(|byte| format!("={byte:02X}=\r\n")).collect();
            beside_others("Content-Transfer-Encoding: Quoted-Printable", quoted.as_bytes())
        }
        5 => beside_others(
            "Content-Type: application/x-gzip\r\nContent-Transfer-Encoding: base64",
            &base64(&gzip(data)),
        ),
        6 => format!(
            "#cloud-config-archive\n- type: text/plain\n  content: {}\n",
            as_string()
        )
        .into_bytes(),
        7 => format!("[{}]", as_string()).into_bytes(),
        _ => [gzip(&data[..3]), gzip(&data[3..]), vec![0; 9]].concat(),
    }
}

fn read(data: impl AsRef<[u8]>) -> SeedData {
    SeedData::new("user-data", &unpack(data.as_ref()))
}

/// Why a host without cloud-init would stop.
fn refusals(data: &SeedData) -> String {
    let unknown = data.files.iter().filter_map(|file| match &file.content {
        FileContent::Unknown(why) => Some(why.clone()),
        _ => None,
    });
    let all: Vec<String> = data.refusals.iter().cloned().chain(unknown).collect();
    all.join("\n")
}

#[track_caller]
fn check_applied(data: impl AsRef<[u8]>) {
    let data = read(data);
    assert_eq!(refusals(&data), "");
    let settings: Vec<_> = data.settings.iter().map(|text| values_of(text)).collect();
    assert_eq!(settings, [values_of(SETTINGS)]);
}

#[track_caller]
fn check_refused(data: impl AsRef<[u8]>, words: &str) {
    let refusals = refusals(&read(&data));
    let text = String::from_utf8_lossy(data.as_ref());
    assert!(refusals.contains(words), "{refusals:?} for {text:.300}");
}

fn with_file(entry: &str) -> String {
    format!("#cloud-config\nwrite_files:\n  - {{ path: {SITE}, {entry} }}\n")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn wrappings_do_not_change_the_meaning_of_a_seed(wrappings in prop::collection::vec(0..WRAPPINGS, 0..4)) {
        let wrapped = |data: &[u8]| {
            let wrappings = wrappings.iter().enumerate();
            wrappings.fold(data.to_vec(), |data, (depth, wrapping)| wrap(&data, *wrapping, depth))
        };
        check_applied(wrapped(SETTINGS.as_bytes()));
        check_refused(wrapped(b"#include\nfile:///seed\n"), "has not fetched");
        let document = with_file("content: text");
        prop_assert_eq!(read(wrapped(document.as_bytes())).files, read(&document).files);
        prop_assert_eq!(refusals(&read(wrapped(SCRIPT))), "");
    }
}

#[test]
fn truncated_seed_is_never_taken_for_one_without_settings() {
    let message = wrap(SETTINGS.as_bytes(), 2, 0);
    for seed in [gzip(&message), base64(&gzip(&message))] {
        for length in 12..seed.len() {
            let data = read(&seed[..length]);
            assert!(!data.refusals.is_empty() || data.settings == [SETTINGS], "{length}");
        }
    }
}

#[test]
fn settings_are_found_in_any_encoding_and_content_type() {
    check_applied(format!("\u{feff}{}", SETTINGS.replace('\n', "\r\n")));
    check_applied(format!("\n  {}", SETTINGS.replace("#p", "#P")));
    let units = || {
        format!("\u{feff}{SETTINGS}")
            .encode_utf16()
            .collect::<Vec<_>>()
            .into_iter()
    };
    check_applied(units().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    check_applied(units().flat_map(u16::to_be_bytes).collect::<Vec<_>>());

    for content_type in ["text/cloud-config", "text/x-shellscript", "application/toml"] {
        let headers = format!("Content-Type: {content_type}");
        check_applied(multipart("B", &[(&headers, SETTINGS.as_bytes())]));
    }
    let inner = multipart("inner", &[("", SETTINGS.as_bytes())]);
    let body = format!("--inner\n\n{SETTINGS}--inner--\n");
    let nested = ("Content-Type: multipart/mixed; boundary=inner", body.as_bytes());
    check_applied(multipart("outer", &[nested]));
    check_applied(multipart("outer", &[("Content-Type: message/rfc822", &inner)]));
    check_applied(format!(
        "From nobody Mon Jan  4 10:00:00 2027\nMIME-Version: 1.0\n\n{SETTINGS}"
    ));
    check_applied(format!("#cloud-config-archive\n- {SETTINGS:?}\n"));
}

#[test]
fn settings_that_cannot_be_applied_are_refused() {
    check_refused(format!("## template: jinja\n{SETTINGS}"), "has not rendered");
    check_refused("#provision\nnode.name = 'CI_MISSING_JINJA_VAR/a'", "does not exist");
    check_refused(b"#provision\nnode.name = 'caf\xe9'", "not UTF-8");
}

#[test]
fn files_that_cannot_be_written_are_refused() {
    let document = with_file("content: text");
    check_refused(format!("{document}["), "it is not YAML");
    check_refused(format!("{document}write_files: []\n"), "it is not YAML");
    check_refused(document.replace("#cloud", "# cloud"), "its first line is neither");
    check_refused(format!("## template: jinja\n{document}"), "has not rendered");
    check_refused(with_file("contents: text"), "no content");
    check_refused(with_file("content: '?', encoding: b64"), "the given encoding");
    check_refused(with_file("source: { uri: 'file:///a' }"), "fetches a source");
    check_refused(with_file("content: a, append: true, defer: true"), "with defer");
}

#[test]
fn unknown_content_is_refused() {
    check_refused("#include\nfile:///seed\n", "has not fetched");
    check_refused(b"\xfd7zXZ\0\0\x04", "neither text nor gzip");
    check_refused(
        String::from_utf8_lossy(&gzip(SCRIPT)).as_bytes(),
        "neither text nor gzip",
    );
    check_refused("I3Byb3Zpc2lvbgpb?", "base64 is damaged");
    check_refused(
        multipart("B", &[("Content-Transfer-Encoding: base64", b"?")]),
        "MIME is damaged",
    );
    check_refused(
        "Content-Type: multipart/mixed; boundary=A\n\n--B\n\ntext\n--B--\n",
        "boundary",
    );
}

#[test]
fn size_nesting_and_parts_are_bounded() {
    let mebibyte = gzip(&[b"#!".as_slice(), &vec![b'a'; 1 << 20]].concat());
    let parts = vec![("", mebibyte.as_slice()); SEED_BYTES_MAX >> 20];
    check_refused(multipart("B", &parts), "more than 16 MiB");
    check_refused((0..20).fold(SCRIPT.to_vec(), |data, _| gzip(&data)), "nested");
    let level = |depth| format!("Content-Type:\n Multipart/mixed; boundary=b{depth}x\n\n--b{depth}x\n");
    check_refused(String::from_iter((0..100_000).map(level)), "with nested parts");
    check_refused(multipart("B", &[("", SCRIPT); 101]), "more than 100 parts");
}

#[test]
fn seed_with_nothing_for_holdfast_boots() {
    let heredoc = format!("#!/bin/sh\ncat >{SITE} <<END\n{SETTINGS}END\nprovision apply\n");
    let command = format!("#cloud-config\nruncmd:\n  - [cp, /root/a, {SITE}]\n");
    let comment = format!("#cloud-config\n# provision\n# see {SITE}\n[");
    let binary = multipart("B", &[("Content-Type: application/octet-stream", b"\0\x01")]);
    let with_preamble = "Content-Type: multipart/mixed; boundary=B\n\nThis is MIME.\n--B\n\n#!/bin/sh\n--B--\n";
    let texts = [
        "",
        "test",
        "#provison\nstorage.quota = \"1GiB\"\n",
        "role=db\nzone=a\n",
        "# provisioning notes\n",
        "{\"ignition\": {}}",
        "[settings.kubernetes]\ncluster-name = \"a\"\n",
        "#cloud-config\n",
        "#cloud-config\nwrite_files: [{ path: /etc/motd, contents: a }]\n",
        "#cloud-config\nruncmd: [\n",
        "#cloud-config-archive\n- [",
        "#cloud-boothook\ndate\n",
        "## template: jinja\n#cloud-config\nhostname: {{ v1.region }}\n",
        "## template: jinja\n#!/bin/sh\necho {{ v1.region }}\n",
        with_preamble,
        &heredoc,
        &command,
        &comment,
    ];
    for seed in texts.map(str::as_bytes).into_iter().chain([SCRIPT, &binary]) {
        let (data, text) = (read(seed), String::from_utf8_lossy(seed));
        assert_eq!(refusals(&data), "", "{text}");
        assert!(data.settings.is_empty() && data.files.is_empty(), "{text}");
    }
}

#[test]
fn files_of_all_parts_are_decoded_and_combined() {
    let encoded = |data: &[u8]| BASE64_STANDARD.encode(data);
    let documents = [
        with_file("content: replaced"),
        with_file(&format!("encoding: b64, content: {}", encoded(b"one "))),
        with_file(&format!(
            "encoding: GZ+base64, append: yes, content: {}",
            encoded(&gzip(b"two"))
        ))
        .replace("/etc/", "etc/./x/..//"),
    ];
    let parts = documents.each_ref().map(|text| ("", text.as_bytes()));
    let files = combine(&read(multipart("B", &parts)).files);
    assert_eq!(files.len(), 1);
    assert_eq!(files[SITE].content, FileContent::Text("one two".to_owned()));
}

#[test]
fn parts_become_files_in_their_order_beside_those_of_write_files() {
    let names = |parts: &[(&str, &[u8])]| -> Vec<String> {
        let seed = Seed {
            user_data: read(multipart("B", parts)),
            ..Seed::default()
        };
        let inputs = BootInputs {
            seed,
            ..BootInputs::default()
        };
        let layers = identify(&inputs).expect("valid").layers;
        layers.into_iter().map(|(name, _)| name).collect()
    };
    let settings = ("", SETTINGS.as_bytes());
    let eleven = names(&[settings; 11]);
    assert!(eleven.len() == 11 && eleven.is_sorted(), "{eleven:?}");
    assert!(USER_DATA_LAYER.ends_with(&eleven[0]) && !is_further_part(&eleven[0]));
    assert!(eleven[1..].iter().all(|name| is_further_part(name)));

    let document = with_file("content: a").replace(SITE, USER_DATA_LAYER);
    assert_eq!(names(&[settings, ("", document.as_bytes())]), eleven[1..2]);
}

#[test]
fn refused_seed_keeps_its_ssh_keys_and_quotes_no_secret() {
    let broken = format!(
        "{}ssh_authorized_keys:\n- first\npassword: [hunter2\n",
        with_file("content: a")
    );
    let parts: [(&str, &[u8]); 3] = [
        ("", broken.as_bytes()),
        ("", b"\x1f\x8b\x08damaged"),
        ("", b"#cloud-config\nssh_authorized_keys: [second]\n"),
    ];
    let data = read(multipart("B", &parts));
    assert_eq!(data.recovered_keys, ["first"]);
    assert_eq!(data.documents[0].root_keys, ["second"]);
    let refusals = refusals(&data);
    assert!(refusals.contains("user-data, part 1: it is not YAML"), "{refusals}");
    assert!(refusals.contains("user-data, part 2: cannot decompress"), "{refusals}");
    assert!(!refusals.contains("hunter2"), "{refusals}");
}

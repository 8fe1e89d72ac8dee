//! Tests of `holdfast settings`.

use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::run;

use super::path_str;

#[test]
fn settings_command_prints_parsed_configuration() {
    let dir = MemberDir::new();
    let file = dir.sibling_path("etcd.yml");
    std::fs::write(&file, "name: a\nclient-transport-security:\n  client-cert-auth: true\n").expect("a file");
    let of_file = run(["settings", "--json", "--", "--config-file", path_str(&file)]).success();
    let of_file: serde_json::Value = serde_json::from_str(&of_file).expect("JSON");
    assert_eq!(of_file["settings"]["client-cert-auth"], "true");
    let of_flags = run(["settings", "--", "-name=a", "--client-cert-auth=T", "--logger=zap"]);
    assert_eq!(
        of_flags.success(),
        "--client-cert-auth=true\n--name=a\n# no effect: --logger\n"
    );
    assert!(run(["settings", "--", "--nam=a"]).failure(2).contains("--name"));
}

//! Checks the documentation: commands, settings, flags, links and names in README and docs must exist.
//!
//! Commands are in blocks of type `sh` and `console`. Those in the lists below are executed, in a temporary
//! directory and on a separate member. For all others, the program, its subcommands and its flags are looked up in the
//! output of `--help`. Blocks of type `toml` are host configurations, which `provision render` must accept.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::markdown::{Page, commands, simple_commands};
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool;
use holdfast_tests::tools::{self, EtcdVersion, checkout, etcd_program};
use prerequisites::require;

const FIXTURE: Fixture = PRODUCTION
    .single_member("as `make run` starts it")
    .plaintext("as `make run` starts it");

/// Commands that are executed on a running member, in this order, each with a part of its output. `undo` gets `--yes`.
const ONLINE_COMMANDS: &[(&str, &str)] = &[
    // Getting started, where `make appliance` has written a key.
    ("holdfast put greeting hello", "OK"),
    ("holdfast get greeting", "hello"),
    ("holdfast status", "127.0.0.1"),
    ("holdfast del greeting", "1"),
    ("holdfast history greeting", "revision 4"),
    ("holdfast undo greeting --to-revision 3", "Undone: 1 of 1"),
    ("etcdctl get greeting", "hello"),
    ("etcdctl put greeting hello", "OK"),
    ("curl http://localhost:2379/health", r#""health":"true""#),
    (
        r#"curl http://localhost:2379/v3/kv/range -d '{"key": "Z3JlZXRpbmc="}'"#,
        "aGVsbG8=",
    ),
    (
        r#"curl http://localhost:2379/v3/holdfast/changes -d '{"key": "Z3JlZXRpbmc="}'"#,
        "DELETE",
    ),
    (
        r#"curl http://localhost:2379/v3/holdfast/usage -d '{"top": 5}'"#,
        r#""keys":"2""#,
    ),
];

/// Like [`ONLINE_COMMANDS`]; before each, `/app/config` is deleted. It existed "10 minutes ago", and is in `backup.db`.
const RECOVERY_COMMANDS: &[(&str, &str)] = &[
    ("holdfast snapshot save incident.db", ""),
    (r#"holdfast diff /app/ --since "10 minutes ago""#, "deleted"),
    ("holdfast history /app/config", "replicas=3"),
    (
        r#"holdfast undo /app/ --prefix --to "10 minutes ago""#,
        "Undone: 1 of 1",
    ),
    (
        "holdfast undo /app/ --prefix --from-snapshot backup.db",
        "Undone: 1 of 1",
    ),
];

/// Like [`ONLINE_COMMANDS`], after the recovery.
const AUTHENTICATION_COMMANDS: &[(&str, &str)] = &[
    ("holdfast user add root:SECRET", "created"),
    ("holdfast user grant-role root root", "granted"),
    ("holdfast role add reader", "created"),
    ("holdfast role grant-permission reader read /app/ --prefix", "updated"),
    ("holdfast user add ann:PASSWORD", "created"),
    ("holdfast user grant-role ann reader", "granted"),
    ("holdfast auth enable", "Enabled"),
    ("holdfast get /app/config --user ann:PASSWORD", "replicas=3"),
    ("holdfast auth disable --user root:SECRET", "Disabled"),
];

/// Commands that are executed on the data of that member after it has stopped, or that need no member.
const OFFLINE_COMMANDS: &[&str] = &[
    "holdfast --help",
    "holdfast snapshot status backup.db -w table",
    "holdfast snapshot restore backup.db --data-dir restored.etcd --bump-revision 1000000000 --mark-compacted",
    "holdfast check --data-dir /var/lib/holdfast",
    "holdfast hashkv --data-dir /var/lib/holdfast",
    "holdfast inspect --data-dir /var/lib/holdfast database",
    "holdfast defrag --data-dir /var/lib/holdfast",
    "provision explain disk.fsync_p99",
    "provision explain 6",
];

/// System programs that commands may call; their arguments are not checked.
const SYSTEM_PROGRAMS: &[&str] = &[
    ".",
    "apt",
    "cat",
    "certutil",
    "chmod",
    "chown",
    "cloud-localds",
    "curl",
    "echo",
    "export",
    "firewall-cmd",
    "gpg",
    "gpgv",
    "journalctl",
    "jq",
    "kubeadm",
    "networkctl",
    "openssl",
    "pk12util",
    "packer",
    "podman",
    "printf",
    "rm",
    "sed",
    "sha256sum",
    "scp",
    "ssh",
    "ssh-keygen",
    "systemctl",
    "tar",
];

/// The pages at the top of the checkout, and all below `docs`.
pub(crate) fn pages() -> Vec<Page> {
    let is_page = |path: &&PathBuf| {
        path.extension().is_some_and(|extension| extension == "md")
            && (path.starts_with("docs") || TOP_PAGES.iter().any(|name| *path == Path::new(name)))
    };
    let paths: BTreeSet<&PathBuf> = tree().iter().filter(is_page).collect();
    let top = checkout();
    paths.iter().map(|path| Page::read(&top, path)).collect()
}

const TOP_PAGES: [&str; 5] = [
    "README.md",
    "CONTRIBUTING.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "SECURITY.md",
];

/// Every command in the documentation, from code blocks and inline code, with its location.
fn all_commands(pages: &[Page]) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for page in pages {
        let path = page.path.display();
        for block in &page.blocks {
            let found = commands(block).into_iter();
            all.extend(found.map(|(line, command)| (format!("{path}:{line}"), command)));
        }
        for (line, span) in &page.spans {
            let program = span.split(' ').next().unwrap_or_default();
            let has_words = span.len() > program.len();
            if has_words && (CHECKED_PROGRAMS.contains(&program) || program.contains('=')) {
                all.push((format!("{path}:{line}"), span.clone()));
            }
        }
    }
    assert!(all.len() > 100, "the commands were not found");
    all
}

const CHECKED_PROGRAMS: [&str; 5] = ["holdfast", "provision", "etcdctl", "make", "cargo"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd and curl"]
async fn documented_commands_work() {
    require!(EtcdVersion::reference(), "curl");
    let pages = pages();
    let known: BTreeSet<String> = all_commands(&pages).into_iter().map(|(_, c)| c).collect();
    let work_dir = tempfile::tempdir().expect("a temporary directory");
    let programs = [
        ("holdfast", tools::holdfast()),
        ("provision", tools::provision()),
        ("etcdctl", etcd_program(EtcdVersion::reference(), "etcdctl")),
    ];
    for (name, program) in programs {
        std::os::unix::fs::symlink(program, work_dir.path().join(name)).expect("a link");
    }
    let member = FIXTURE.start(Product::Holdfast).await;
    let url = member.url();
    let run = |command: &str, data: &Path| {
        let here = command
            .replace("http://localhost:2379", &url)
            .replace("/var/lib/holdfast", &data.display().to_string())
            .replace("/etc/holdfast/", "");
        let output = shell(work_dir.path(), &url, &here);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{here}\n{text}{errors}");
        text
    };
    let in_docs = |command: &str| assert!(known.contains(command), "no page has {command}");
    let online = |command: &str| run(command, Path::new(""));
    let check = |(command, expected): (&str, &str), time: &str| {
        in_docs(command);
        let command = command.replace("10 minutes ago", time);
        let printed = online(&command.replace("holdfast undo", "holdfast undo --yes"));
        assert!(printed.contains(expected), "{command}\n{printed}");
    };
    online("holdfast put hello world");
    ONLINE_COMMANDS.iter().for_each(|step| check(*step, ""));
    online("holdfast put /app/config replicas=3 && holdfast snapshot save backup.db");
    // Times have a resolution of one second.
    let before_deletion = online("sleep 1; date +@%s");
    for step in RECOVERY_COMMANDS {
        online("holdfast del /app/config");
        check(*step, before_deletion.trim());
    }
    for step in AUTHENTICATION_COMMANDS {
        check(*step, "");
    }
    let dir = member.stop();
    for command in OFFLINE_COMMANDS {
        in_docs(command);
        run(command, &dir.data());
    }
}

/// Runs a command in `work_dir`. The programs in that directory come first in `PATH`.
fn shell(work_dir: &Path, url: &str, command: &str) -> Output {
    let path = format!("{}:{}", work_dir.display(), std::env::var("PATH").expect("a path"));
    let mut shell = Command::new("sh");
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD") {
            shell.env_remove(name);
        }
    }
    shell
        .args(["-c", command])
        .current_dir(work_dir)
        .env("PATH", path)
        .env("ETCDCTL_ENDPOINTS", url)
        .output()
        .expect("there is a shell")
}

#[test]
#[ignore = "needs etcd"]
fn documented_programs_subcommands_and_flags_exist() {
    require!(EtcdVersion::reference());
    let help = HelpCache::default();
    let mut wrong = Vec::new();
    for (location, line) in all_commands(&pages()) {
        for words in simple_commands(&line) {
            if let Err(reason) = help.check(&words) {
                wrong.push(format!("{location}: {line}\n    {reason}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The cached output of `--help`.
#[derive(Default)]
struct HelpCache {
    texts: RefCell<BTreeMap<Vec<String>, String>>,
}

impl HelpCache {
    /// Checks a command without running it.
    fn check(&self, words: &[String]) -> Result<(), String> {
        let is_variable = |word: &&String| {
            let name = word.split_once('=').map(|(name, _)| name);
            name.is_some_and(|name| !name.is_empty() && name.chars().all(is_variable_char))
        };
        let variables: Vec<&String> = words.iter().take_while(is_variable).collect();
        for variable in &variables {
            let (name, _) = variable.split_once('=').expect("the word is an assignment");
            if !source().contains(name) {
                return Err(format!("no program reads {name}"));
            }
        }
        let command = &words[variables.len()..];
        let command = command.strip_prefix(&["sudo".to_owned()]).unwrap_or(command);
        let Some((program, arguments)) = command.split_first() else {
            return Ok(());
        };
        let program = program.strip_prefix("target/debug/").unwrap_or(program);
        match program {
            "make" => check_make(arguments),
            "cargo" => check_cargo(arguments),
            "holdfast" | "provision" | "etcdctl" => self.check_flags(program, arguments),
            script if script.contains("tests/") && checkout().join(script).is_file() => Ok(()),
            other if SYSTEM_PROGRAMS.contains(&other) => Ok(()),
            other => Err(format!("{other} is an unknown program")),
        }
    }

    fn check_flags(&self, program: &str, arguments: &[String]) -> Result<(), String> {
        let mut called = vec![program.to_owned()];
        let mut rest = arguments;
        while let Some((word, after)) = rest.split_first() {
            let subcommands = subcommands(&self.text_for(&called));
            if word.starts_with('-') || word == "TOOL" || subcommands.is_empty() {
                break;
            }
            if !subcommands.contains(word) {
                return Err(format!("{} has no subcommand {word}", called.join(" ")));
            }
            called.push(word.clone());
            rest = after;
        }
        let help = self.text_for(&called);
        // Arguments after `--` belong to another program.
        let own = rest.iter().take_while(|word| *word != "--");
        for flag in own.filter(|word| word.starts_with('-')) {
            let flag = flag.split('=').next().unwrap_or_default();
            if !has_word(&help, flag) {
                return Err(format!("{} has no flag {flag}", called.join(" ")));
            }
        }
        Ok(())
    }

    /// The output of `--help`.
    fn text_for(&self, called: &[String]) -> String {
        if let Some(text) = self.texts.borrow().get(called) {
            return text.clone();
        }
        let mut command = match &called[0][..] {
            "holdfast" => offline_tool::command(&called[1..]),
            "provision" => {
                let mut command = Command::new(tools::provision());
                command.args(&called[1..]);
                command
            }
            _ => {
                let mut command = Command::new(etcd_program(EtcdVersion::reference(), "etcdctl"));
                command.args(&called[1..]).env("ETCDCTL_API", "3");
                command
            }
        };
        let output = command.arg("--help").output().expect("it can be run");
        let mut text = String::from_utf8(output.stdout).expect("text");
        assert!(output.status.success(), "{called:?} --help: {text}");

        // The help of provision has only its main commands.
        if called == ["provision"] {
            let further = Command::new(tools::provision())
                .arg("commands")
                .output()
                .expect("it can be run");
            text += &format!(
                "\nFurther commands:\n{}",
                String::from_utf8_lossy(&further.stdout).replace("\n\n", "\n")
            );
        }
        self.texts.borrow_mut().insert(called.to_owned(), text.clone());
        text
    }
}

/// The commands under "Tools:" and under all titles that end in "commands", with or without a colon. Older releases of
/// etcdctl list `member add` as two words.
fn subcommands(help: &str) -> BTreeSet<String> {
    let is_title = |line: &str| {
        let title = line.trim_end_matches(':').to_lowercase();
        line == "Tools:" || (!title.starts_with([' ', '\t']) && title.ends_with("commands"))
    };
    help.split("\n\n")
        .flat_map(|paragraph| paragraph.lines().skip_while(|line| !is_title(line)).skip(1))
        .filter(|line| line.starts_with([' ', '\t']) && !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

/// Whether the text contains `word` as a whole word.
fn has_word(text: &str, word: &str) -> bool {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_';
    text.match_indices(word).any(|(at, _)| {
        let before = text[..at].chars().next_back();
        let after = text[at + word.len()..].chars().next();
        !before.is_some_and(is_part) && !after.is_some_and(is_part)
    })
}

fn is_variable_char(letter: char) -> bool {
    letter.is_ascii_uppercase() || letter.is_ascii_digit() || letter == '_'
}

fn check_make(arguments: &[String]) -> Result<(), String> {
    let read = |path| fs::read_to_string(checkout().join(path)).expect("a file of the checkout");
    let (makefile, jobs) = (read("Makefile"), read("tests/jobs.toml"));
    for argument in arguments {
        let found = match argument.split_once('=') {
            Some(("NAME", job)) => jobs.contains(&format!("name = \"{job}\"")),
            Some((variable, _)) => has_word(&makefile, variable),
            None => makefile.lines().any(|line| line.starts_with(&format!("{argument}:"))),
        };
        if !found {
            return Err(format!("the Makefile has no {argument}"));
        }
    }
    Ok(())
}

/// Checks the packages, test binaries and test filters of a cargo command.
fn check_cargo(arguments: &[String]) -> Result<(), String> {
    let source = source();
    let mut pairs = arguments.iter().zip(arguments.iter().skip(1));
    let named = pairs.find_map(|(flag, name)| {
        let wanted = match &flag[..] {
            "-p" | "--test" => format!("name = \"{name}\""),
            _ => return None,
        };
        (!source.contains(&wanted)).then(|| format!("cargo knows no {flag} {name}"))
    });
    if let Some(unknown) = named {
        return Err(unknown);
    }
    let filters = arguments.iter().skip_while(|word| *word != "--").skip(1);
    for filter in filters.filter(|word| !word.starts_with('-')) {
        let name = filter.trim_end_matches("::");
        if !source.contains(&format!("fn {name}(")) && !source.contains(&format!("mod {name};")) {
            return Err(format!("there is no test {name}"));
        }
    }
    Ok(())
}

/// The text of all code, manifests and scripts.
fn source() -> &'static str {
    static SOURCE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    SOURCE.get_or_init(|| {
        let top = checkout();
        let texts = tree()
            .iter()
            .filter(|path| {
                let is_page = path.extension().is_some_and(|extension| extension == "md");
                !is_page && !path.ends_with("documents.rs") && !path.ends_with("Cargo.lock")
            })
            .filter_map(|path| fs::read_to_string(top.join(path)).ok());
        texts.collect::<Vec<_>>().join("\n")
    })
}

/// Files and directories of the checkout, relative to its root, without build output and hidden ones.
fn tree() -> &'static [PathBuf] {
    static TREE: std::sync::OnceLock<Vec<PathBuf>> = std::sync::OnceLock::new();
    TREE.get_or_init(|| {
        let top = checkout();
        let mut found = Vec::new();
        let mut dirs = vec![top.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir).expect("a directory").flatten() {
                let name = entry.file_name();
                if name == "target" || name.to_string_lossy().starts_with('.') {
                    continue;
                }
                let path = entry.path();
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    dirs.push(path.clone());
                }
                let relative = path.strip_prefix(&top).expect("below the top");
                found.push(relative.to_path_buf());
            }
        }
        found
    })
}

#[test]
fn documented_configurations_are_accepted() {
    let image = fs::read_to_string(checkout().join("images/cluster/image.toml")).expect("a description");
    let (_, image) = image.split_once("[settings]").expect("settings");
    let mut seen = 0;
    for page in pages() {
        for block in page.blocks.iter().filter(|block| block.language == "toml") {
            let root = tempfile::tempdir().expect("a temporary directory");
            if block
                .text
                .lines()
                .next()
                .is_some_and(|line| line.ends_with("/image.toml"))
            {
                // `image_descriptions` or provision/tests/bake_and_boot/bake-own-image checks it.
                continue;
            }
            if let Some(parent) = page.blocks.iter().find(|it| it.text.starts_with("# common.toml")) {
                fs::write(root.path().join("common.toml"), &parent.text).expect("written");
            }
            if block.text.starts_with("# common.toml") {
                // The files that inherit from it check it.
                continue;
            }
            if block.text.contains("[[hosts]]") || block.text.contains("\nhosts = [") {
                // The name is checked after the file, and before any host is contacted.
                let file = root.path().join("cluster.toml");
                fs::write(&file, &block.text).expect("written");
                let mut deploy = Command::new(tools::provision());
                let output = deploy.args(["deploy", "--replace=absent"]).arg(file).output();
                let errors = String::from_utf8(output.expect("it can be run").stderr).expect("text");
                assert!(errors.contains("has no such host"), "{}: {errors}", page.path.display());
                continue;
            }
            let of_host = root.path().join("etc/holdfast/provision.d");
            fs::create_dir_all(&of_host).expect("made");
            fs::write(of_host.join("50-page.toml"), &block.text).expect("written");
            if block.text.starts_with("# cluster.toml") {
                // This file overrides the configuration of the image, and the host gets its name separately.
                let of_image = root.path().join("usr/lib/holdfast/provision.d");
                fs::create_dir_all(&of_image).expect("made");
                fs::write(of_image.join("10-image.toml"), image).expect("written");
                let name = "[node]\nname = \"n1\"\n";
                fs::write(of_host.join("60-name.toml"), name).expect("written");
            }
            let output = Command::new(tools::provision())
                .arg("--root")
                .arg(root.path())
                .args(["render", "--out"])
                .arg(root.path().join("rendered"))
                .output()
                .expect("it can be run");
            let location = format!("{}:{}", page.path.display(), block.line);
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{location}: {errors}");
            seen += 1;
        }
    }
    assert!(seen > 4, "the configurations were not found");
}

#[test]
fn block_in_a_list_item_is_found_without_the_indentation_of_its_fence() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let text = "1. Run:\n\n   ```sh\n   x `y` \\\n     --z\n\n   w\n   ```\n```toml\n  v = 1\n```\n";
    fs::write(dir.path().join("page.md"), text).expect("written");
    let page = Page::read(dir.path(), Path::new("page.md"));
    let blocks = page.blocks.iter().map(|it| (&it.language[..], it.line, &it.text[..]));
    let expected = [("sh", 4, "x `y` \\\n  --z\n\nw\n"), ("toml", 10, "  v = 1\n")];
    assert_eq!(blocks.collect::<Vec<_>>(), expected);
    assert!(page.spans.is_empty(), "{:?}", page.spans);
}

#[test]
fn every_code_block_has_a_known_language() {
    for page in pages() {
        for block in &page.blocks {
            let languages = ["sh", "console", "toml", "yaml", "ini", "text", "go", "js", "nginx"];
            let known = languages.contains(&&block.language[..]);
            let location = format!("{}:{}", page.path.display(), block.line);
            assert!(known, "{location}: a block of {:?}", block.language);
        }
    }
}

#[test]
fn doc_links_resolve_to_existing_pages_and_headings() {
    let pages = pages();
    let top = checkout();
    for page in &pages {
        for (line, link) in &page.links {
            if link.starts_with("https://") {
                continue;
            }
            let location = format!("{}:{line}: {link}", page.path.display());
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let dir = page.path.parent().expect("a file");
            let target = match file {
                "" => page.path.clone(),
                file => dir.join(file),
            };
            assert!(top.join(&target).is_file(), "{location}: no such file");
            if !anchor.is_empty() {
                let linked = pages
                    .iter()
                    .find(|page| same_file(&page.path, &target))
                    .unwrap_or_else(|| panic!("{location}: no page"));
                let found = linked.anchors.iter().any(|known| known == anchor);
                assert!(found, "{location}: no such heading");
            }
        }
    }
}

fn same_file(one: &Path, other: &Path) -> bool {
    let top = checkout();
    let real = |path: &Path| fs::canonicalize(top.join(path)).ok();
    real(one) == real(other)
}

/// Checks that the files, directories, units, settings, flags and metrics mentioned in the documentation exist.
#[test]
fn documented_paths_units_settings_and_metrics_exist() {
    // These still work, but no help lists them.
    const OBSOLETE: [&str; 2] = ["--workspace", "defrag.settle"];
    let help = HelpCache::default();
    let explained = Command::new(tools::provision())
        .arg("explain")
        .output()
        .expect("it can be run");
    let explained = String::from_utf8(explained.stdout).expect("text");
    let explained: BTreeSet<&str> = explained
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    let sections: BTreeSet<&str> = explained
        .iter()
        .filter_map(|name| name.split_once('.'))
        .map(|(section, _)| section)
        .collect();
    assert!(sections.contains("storage"), "{explained:?}");
    let flags = all_flags(&help);
    let mut wrong = Vec::new();
    for page in pages() {
        for (line, span) in &page.spans {
            let exists = match SpanKind::classify(span, &sections) {
                SpanKind::Path => has_path(span),
                SpanKind::Flag(flag) => has_word(&flags, flag),
                SpanKind::Setting => explained.contains(&span[..]),
                // The registry adds the suffix of counters.
                SpanKind::Metric => source().contains(&format!("\"{}", span.trim_end_matches("_total"))),
                SpanKind::Other => true,
            };
            if !exists && !OBSOLETE.contains(&span.as_str()) {
                wrong.push(format!("{}:{line}: {span}", page.path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "these do not exist:\n{}", wrong.join("\n"));
}

/// What a piece of inline code names.
enum SpanKind<'a> {
    Path,
    Flag(&'a str),
    Setting,
    Metric,
    Other,
}

impl SpanKind<'_> {
    fn classify<'a>(span: &'a str, sections: &BTreeSet<&str>) -> SpanKind<'a> {
        let is_one_word = !span.contains([' ', '*', '=', '(', '<', '{', '…']);
        let (first, rest) = span.split_once(['/', '.']).unwrap_or((span, ""));
        let is_file = [".rs", ".md", ".toml", ".service", ".timer", ".hcl", ".yml"]
            .iter()
            .any(|end| span.ends_with(end));
        let is_key = |rest: &str| {
            let mut letters = rest.chars();
            !rest.is_empty() && letters.all(|c| c.is_ascii_lowercase() || "_.".contains(c))
        };
        match span {
            _ if span.starts_with("--") => SpanKind::Flag(span.split([' ', '=']).next().unwrap_or_default()),
            _ if !is_one_word || span.starts_with(['/', '.']) => SpanKind::Other,
            _ if is_file || (span.contains('/') && checkout().join(first).is_dir()) => SpanKind::Path,
            _ if span.starts_with("etcd_") || span.starts_with("holdfast_") => SpanKind::Metric,
            _ if sections.contains(first) && is_key(rest) && !["db", "json"].contains(&rest) => SpanKind::Setting,
            _ => SpanKind::Other,
        }
    }
}

/// Whether the checkout contains this path, either relative to its root or as the end of a longer path. Build output is
/// not checked. Files that are installed on a host are in `templates` or are generated.
fn has_path(span: &str) -> bool {
    let made = ["provision.toml", "cluster.toml", "common.toml", "CHANGELOG.md"];
    span.starts_with("target/")
        || made.contains(&span)
        || tree().iter().any(|path| path.ends_with(span.trim_end_matches('/')))
}

/// The help texts of all commands.
fn all_flags(help: &HelpCache) -> String {
    let mut texts = Vec::new();
    let mut open = vec![vec!["holdfast".to_owned()], vec!["provision".to_owned()]];
    while let Some(called) = open.pop() {
        let text = help.text_for(&called);
        for word in subcommands(&text).into_iter().filter(|word| word != "help") {
            open.push(called.iter().cloned().chain([word]).collect());
        }
        texts.push(text);
    }
    texts.join("\n")
}

/// Checks that the documentation pages mentioned in alerts, help texts and error messages exist.
#[test]
fn doc_pages_referenced_in_code_exist() {
    let top = checkout();
    for rest in source().split("docs/").skip(1) {
        let name: String = rest
            .chars()
            .take_while(|c| c.is_ascii_lowercase() || "-./".contains(*c))
            .collect();
        if let Some(page) = name.split_inclusive(".md").next().filter(|name| name.ends_with(".md")) {
            assert!(
                top.join("docs").join(page).is_file(),
                "docs/{page} is named, but does not exist"
            );
        }
    }
}

/// The tables of flags and settings are generated from the output of the binaries. `make manual` rewrites them.
#[test]
fn generated_reference_pages_are_current() {
    for (name, tables) in [("flags.md", flag_tables()), ("provision-toml.md", setting_tables())] {
        let path = checkout().join("docs/reference").join(name);
        golden::check_page(&path, &tables);
    }
}

/// A table for each section of `holdfast --help`.
fn flag_tables() -> String {
    let help = HelpCache::default().text_for(&["holdfast".to_owned()]);
    let mut tables = String::new();
    for section in help.split("\n\n") {
        let Some((title, flags)) = section.split_once(":\n  --") else {
            continue;
        };
        tables += &format!("\n## {title}\n\n| flag | default | meaning |\n|---|---|---|\n");
        for flag in flags.split("\n  --") {
            let (name, rest) = flag.split_once(char::is_whitespace).expect("a help text");
            let (meaning, default) = match rest.trim().split_once("[default: ") {
                Some((meaning, default)) => (meaning, code(&default[..default.len() - 1])),
                None => (rest, String::new()),
            };
            let meaning = match meaning.split_once("[reloadable]") {
                Some((meaning, _)) => format!("{} ([reloadable](server.md#reloading-settings))", meaning.trim()),
                None => meaning.to_owned(),
            };
            tables += &row(&code(&format!("--{name}")), &default, meaning.trim());
        }
    }
    assert!(tables.contains("`--data-dir=DIR`"), "{help}");
    tables
}

/// A table for each section of `provision.toml`, from `provision explain`.
fn setting_tables() -> String {
    let explain = |name: &[&str]| -> Vec<serde_json::Value> {
        let mut command = Command::new(tools::provision());
        let output = command.args(["explain", "--json"]).args(name).output();
        let text = String::from_utf8(output.expect("it can be run").stdout).expect("text");
        text.lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()
            .expect("JSON")
    };
    let (mut tables, mut last_title, mut last_purpose) = <(String, String, String)>::default();
    for topic in explain(&[]) {
        let name = topic["name"].as_str().expect("a name");
        let explained = &explain(&[name])[0]["result"];
        if explained["kind"] != "setting" {
            continue;
        }
        let title = match name.split_once('.') {
            Some((section, _)) => format!("[{section}]"),
            None => "Above the first section".to_owned(),
        };
        if title != last_title {
            tables += &format!("\n## {title}\n\n| key | default | meaning |\n|---|---|---|\n");
        }
        let part = |heading: &str| explained["parts"][heading].as_str();
        let value = |heading: &str| Some(code(part(heading)?.split_once(" = ")?.1));
        let purpose = part("purpose").expect("a comment").to_owned();
        assert_ne!(purpose, last_purpose, "{name} needs a comment of its own");
        let mut meaning = purpose.clone();
        if let Some(example) = value("not set by default; for example") {
            meaning += &format!("<br>Example: {example}");
        }
        tables += &row(&code(name), &value("default").unwrap_or_default(), &meaning);
        (last_title, last_purpose) = (title, purpose);
    }
    assert!(tables.contains("`storage.quota`"), "{tables}");
    tables
}

fn code(text: &str) -> String {
    format!("`{text}`")
}

fn row(name: &str, default: &str, meaning: &str) -> String {
    let cells = [name, default, meaning].map(|cell| cell.replace('|', "\\|"));
    format!("| {} |\n", cells.join(" | "))
}

#[test]
fn tests_that_the_security_policy_names_exist() {
    let policy = fs::read_to_string(checkout().join("SECURITY.md")).expect("readable");
    let (_, table) = policy.split_once("| promise | test |").expect("the table of tests");
    let cells = table.lines().filter_map(|row| row.rsplit('|').nth(1));
    let names: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(names.len() > 20, "{names:?}");
    for name in names {
        assert!(
            has_path(name) || source().contains(&format!("{name}(")),
            "there is no test {name}"
        );
    }
}

//! Compares the output of tests with golden files. With `UPDATE_GOLDEN=1`, each check rewrites its files instead.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// Ends the comment between the introduction of a page and its generated part.
const PAGE_MARKER: &str = "-->\n";
const UPDATE_HINT: &str = "UPDATE_GOLDEN=1 updates it";

/// Whether this run rewrites the golden files.
pub fn is_updating() -> bool {
    std::env::var_os("UPDATE_GOLDEN").is_some()
}

/// Checks a whole file.
#[track_caller]
pub fn check_file(path: &Path, actual: &str) {
    check(path, actual, UPDATE_HINT);
}

/// Checks the generated part of a page of the manual, which follows its first HTML comment.
#[track_caller]
pub fn check_page(path: &Path, generated: &str) {
    let page = fs::read_to_string(path).expect("a page");
    let (introduction, _) = page.split_once(PAGE_MARKER).expect("a marker");
    check(
        path,
        &format!("{introduction}{PAGE_MARKER}{generated}"),
        "run `make manual`",
    );
}

/// Checks that `dir` has the files of `actual`, and no others that `is_golden` accepts. Names are those of [`read_tree`].
#[track_caller]
pub fn check_tree(dir: &Path, actual: &BTreeMap<String, String>, is_golden: impl Fn(&str) -> bool) {
    let path_of = |name: &str| dir.join(name.trim_start_matches('/'));

    for name in read_tree(dir).keys() {
        if is_golden(name) && !actual.contains_key(name) {
            let path = path_of(name);
            assert!(
                is_updating(),
                "{} is obsolete; UPDATE_GOLDEN=1 removes it",
                path.display()
            );
            fs::remove_file(path).expect("removed");
        }
    }
    for (name, content) in actual {
        check_file(&path_of(name), content);
    }
}

/// The contents of all files below `dir`, by their paths with `dir` as the root, such as `/etc/hosts`.
pub fn read_tree(dir: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in fs::read_dir(&next).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let name = path.strip_prefix(dir).expect("below").display();
                files.insert(format!("/{name}"), fs::read_to_string(&path).expect("text"));
            }
        }
    }
    files
}

#[track_caller]
fn check(path: &Path, actual: &str, hint: &str) {
    match fs::read_to_string(path) {
        Ok(expected) if expected == actual => {}
        _ if is_updating() => {
            fs::create_dir_all(path.parent().expect("a directory")).expect("created");
            fs::write(path, actual).expect("written");
        }
        Ok(expected) => panic!("{} is stale; {hint}\n{}", path.display(), diff(&expected, actual)),
        Err(error) => panic!("{}: {error}; {hint}", path.display()),
    }
}

/// The lines that differ, each with its number in its own text.
fn diff(expected: &str, actual: &str) -> String {
    let [old, new] = [expected, actual].map(|text| Vec::from_iter(text.split('\n')));

    // `common[i][j]` is the length of the longest common subsequence of `old[i..]` and `new[j..]`.
    let mut common = vec![vec![0_u32; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            common[i][j] = if old[i] == new[j] {
                common[i + 1][j + 1] + 1
            } else {
                common[i + 1][j].max(common[i][j + 1])
            };
        }
    }

    let mut text = String::new();
    let (mut i, mut j) = (0, 0);
    while i < old.len() || j < new.len() {
        if old.get(i) == new.get(j) {
            i += 1;
            j += 1;
        } else if i < old.len() && common[i + 1][j] == common[i][j] {
            text += &format!("{:>4} -{}\n", i + 1, old[i]);
            i += 1;
        } else {
            text += &format!("{:>4} +{}\n", j + 1, new[j]);
            j += 1;
        }
    }
    text
}

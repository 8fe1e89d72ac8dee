//! Real repositories, in which `common.toml` has the quota of `envs/prod.toml`.

use std::cell::Cell;
use std::fs;

use tempfile::TempDir;

use super::*;

const PROD: &str = "like = '../common.toml'\nhosts = [{ name = 'a', address = 'a.test' }]\n";

/// Commits and deployments share one clock, which advances with each of them.
struct Team {
    root: TempDir,
    clock: Cell<u64>,
    history: History,
}

impl Team {
    /// The branch `main` has one commit, with the tag `v0` and a quota of 1 GiB.
    fn new() -> Team {
        let team = Team {
            root: tempfile::tempdir().expect("temporary directory"),
            clock: Cell::new(1_800_000_000),
            history: History::default(),
        };
        fs::create_dir_all(team.path("envs")).expect("created");
        team.git("init --initial-branch=main");
        team.write("envs/prod.toml", PROD);
        team.commit_quota(1);
        team.git("tag v0");
        team
    }

    /// 1 GiB and then 2 GiB, at the tag `v1`, were deployed.
    fn after_change() -> Team {
        let mut team = Team::new();
        team.deploy();
        team.commit_quota(2);
        team.git("tag v1");
        team.deploy();
        team
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("repository").join(name)
    }

    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 60)
    }

    fn git(&self, line: &str) {
        let date = format!("{} +0000", self.tick());
        let variables = [
            ("GIT_CONFIG_GLOBAL", "/dev/null"),
            ("GIT_CONFIG_SYSTEM", "/dev/null"),
            ("GIT_AUTHOR_DATE", &date),
            ("GIT_COMMITTER_DATE", &date),
        ];
        let git = git_in(&self.path("")).envs(variables);
        let git = git.args(["-c", "user.name=Ann", "-c", "user.email=ann@example.org"]);
        git.args(line.split(' ')).run().expect("git succeeds");
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("written");
    }

    fn set_quota(&self, gib: usize) {
        self.write("common.toml", &format!("storage.quota = '{gib}GiB'\n"));
    }

    fn commit(&self) {
        self.git("add --all");
        self.git("commit --allow-empty --message=change");
    }

    fn commit_quota(&self, gib: usize) {
        self.set_quota(gib);
        self.commit();
    }

    fn read(&self, name: &str) -> ClusterFile {
        ClusterFile::read(&self.path(name)).expect("valid")
    }

    fn deploy(&mut self) {
        self.deploy_without_git();
        self.history = self.history.clone().at_commit(commit_of(&self.read("envs/prod.toml")));
    }

    /// As release 0.5.0 does.
    fn deploy_without_git(&mut self) {
        self.history = self
            .history
            .clone()
            .with(&self.read("envs/prod.toml"), "job", self.tick());
    }

    /// `None` if the file undoes nothing.
    fn origin_of(&self, name: &str) -> Option<Origin> {
        let file = self.read(name);
        let undone = undone(&self.history, &file).pop()?;
        assert_eq!(undone.loss(|_| false).is_none(), undone.origin == Origin::Revert);
        Some(undone.origin)
    }

    #[track_caller]
    fn check(&self, expected: Origin) {
        assert_eq!(self.origin_of("envs/prod.toml"), Some(expected));
    }
}

#[test]
#[ignore = "needs git"]
fn overtaken_commit_is_outdated_although_its_value_was_never_deployed() {
    prerequisites::require!("git");
    // The second successor reverts it, so its deployment changes nothing.
    for successor in [4, 2] {
        let mut team = Team::after_change();
        team.commit_quota(3);
        team.git("tag overtaken");
        assert_eq!(team.origin_of("envs/prod.toml"), None);
        team.commit_quota(successor);
        team.deploy();

        team.set_quota(5);
        assert_eq!(team.origin_of("envs/prod.toml"), None);
        team.git("checkout --force overtaken");
        team.check(Origin::Outdated);
    }
}

/// The quota returns to earlier values. The job of any one commit may have been skipped, and any job is run again.
#[test]
#[ignore = "needs git"]
fn newest_commit_always_deploys_and_an_earlier_one_never_undoes_it() {
    prerequisites::require!("git");
    const QUOTAS: [usize; 5] = [1, 2, 1, 2, 1];
    for (records_commits, skipped) in [(true, 0), (true, 2), (true, 3), (false, 0)] {
        let mut team = Team::new();
        team.deploy();
        for (version, quota) in QUOTAS.into_iter().enumerate().skip(1) {
            team.commit_quota(quota);
            team.git(&format!("tag v{version}"));
            if version == skipped {
                continue;
            }
            let origin = team.origin_of("envs/prod.toml");
            assert!(matches!(origin, None | Some(Origin::Revert)), "{version}: {origin:?}");
            let deploy = if records_commits {
                Team::deploy
            } else {
                Team::deploy_without_git
            };
            deploy(&mut team);

            for (earlier, earlier_quota) in QUOTAS[..version].iter().enumerate() {
                team.git(&format!("checkout v{earlier}"));
                if *earlier_quota == quota {
                    deploy(&mut team);
                } else {
                    team.check(Origin::Outdated);
                }
            }
            team.git("checkout main");
        }
    }
}

#[test]
#[ignore = "needs git"]
fn revert_counts_on_its_branch_and_in_a_merge_commit_whatever_the_clocks_say() {
    prerequisites::require!("git");
    let team = Team::after_change();
    team.clock.set(1_700_000_000);
    team.git("checkout -b undo");
    team.git("revert --no-edit HEAD");
    team.check(Origin::Revert);
    team.git("checkout main");
    team.git("merge --no-ff --no-edit undo");
    team.check(Origin::Revert);
}

#[test]
#[ignore = "needs git"]
fn stale_branch_is_refused_and_undoes_nothing_after_a_rebase() {
    prerequisites::require!("git");
    let team = Team::after_change();
    team.git("checkout -b stale v0");
    team.write("envs/prod.toml", &format!("log.level = 'debug'\n{PROD}"));
    team.commit();
    team.check(Origin::Outdated);
    team.git("rebase main");
    assert_eq!(team.origin_of("envs/prod.toml"), None);
}

#[test]
#[ignore = "needs git"]
fn uncommitted_setting_is_no_revert_but_comments_and_line_endings_do_not_matter() {
    prerequisites::require!("git");
    let team = Team::after_change();
    team.git("update-index --assume-unchanged common.toml");
    team.set_quota(1);
    let why = problem(&team.read("envs/prod.toml")).expect("git hides the change");
    assert!(why.contains("its commit lacks these settings"), "{why}");
    team.check(Origin::GitFailed(why));
    assert_eq!(commit_of(&team.read("envs/prod.toml")), None);

    team.git("update-index --no-assume-unchanged common.toml");
    team.check(Origin::Uncommitted);
    team.commit();
    team.write(
        "common.toml",
        "\u{feff}# Back.\r\n[storage]\r\n\"quota\" = \"1GiB\"\r\n",
    );
    team.check(Origin::Revert);
}

#[test]
#[ignore = "needs git"]
fn deployment_outside_the_branch_is_protected_until_it_is_committed() {
    prerequisites::require!("git");
    let by_hand: [fn(&Team); 2] = [|team| team.set_quota(1), |team| team.git("checkout v0")];
    for go_back in by_hand {
        let mut team = Team::after_change();
        go_back(&team);
        team.deploy();
        team.git("checkout --force main");
        team.commit();
        team.check(Origin::Outdated);

        team.commit_quota(1);
        team.commit_quota(2);
        team.check(Origin::Revert);
    }
}

#[test]
#[ignore = "needs git"]
fn deployment_from_a_branch_can_be_reverted_after_a_squash() {
    prerequisites::require!("git");
    let mut team = Team::after_change();
    team.git("checkout -b more");
    team.commit_quota(3);
    team.deploy();
    team.git("checkout main");
    team.git("merge --squash more");
    team.commit();
    team.git("revert --no-edit HEAD");
    team.check(Origin::Revert);
}

#[test]
#[ignore = "needs git"]
fn committed_copy_of_an_old_file_is_no_revert() {
    prerequisites::require!("git");
    let team = Team::after_change();
    team.write("envs/old.toml", &format!("storage.quota = '1GiB'\n{PROD}"));
    assert_eq!(team.origin_of("envs/old.toml"), Some(Origin::Outdated));
    team.commit();
    assert_eq!(team.origin_of("envs/old.toml"), Some(Origin::Outdated));
}

#[test]
#[ignore = "needs git"]
fn missing_history_is_not_called_outdated() {
    prerequisites::require!("git");
    let team = Team::after_change();
    team.git("revert --no-edit HEAD");
    let clone = "../clone/envs/prod.toml";
    team.git(&format!("clone --depth=1 file://{} ../clone", team.path("").display()));
    assert_eq!(team.origin_of(clone), Some(Origin::ShallowClone));
    team.git("-C ../clone fetch --unshallow");
    assert_eq!(team.origin_of(clone), Some(Origin::Revert));

    fs::write(team.path("../clone/.git/HEAD"), "damaged").expect("written");
    assert!(matches!(team.origin_of(clone), Some(Origin::GitFailed(_))));
    fs::remove_dir_all(team.path("../clone/.git")).expect("removed");
    assert_eq!(team.origin_of(clone), Some(Origin::Unversioned));
}

#[test]
#[ignore = "needs git"]
fn revert_may_delete_a_parent() {
    prerequisites::require!("git");
    let mut team = Team::after_change();
    fs::create_dir(team.path("sizes")).expect("created");
    team.write("sizes/large.toml", "like = '../common.toml'\nstorage.quota = '8GiB'");
    team.write("envs/prod.toml", &PROD.replace("common", "sizes/large"));
    team.commit();
    team.deploy();
    team.git("revert --no-edit HEAD");
    team.check(Origin::Revert);
}

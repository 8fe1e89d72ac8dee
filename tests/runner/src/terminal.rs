//! `make job`: runs the setups of one job and then its command, one after the other, in the terminal.
//!
//! The caller's variables decide what is tested and for how long. So there is no timeout, and no result is recorded.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use crate::catalog::{self, Job};
use crate::{Options, Result, selection};

pub(crate) fn run(name: &str, options: &Options) -> Result<ExitCode> {
    let (job, others) = catalog::load_for_terminal(name)?;
    let setups = if options.no_setups {
        Vec::new()
    } else {
        selection::setups_of(&others, &[&job])
    };

    if options.list {
        for step in setups.into_iter().chain([&job]) {
            println!("{}", step.name);
        }
        return Ok(ExitCode::SUCCESS);
    }

    for setup in setups {
        if !command(setup).status()?.success() {
            return Err(format!("the setup {} failed, so {name} did not run", setup.name).into());
        }
    }

    // The command replaces this process, so that make waits for it to remove its containers after Ctrl-C.
    Err(command(&job).exec().into())
}

fn command(job: &Job) -> Command {
    let mut command = Command::new(&job.program);
    command.args(&job.arguments);
    command
}

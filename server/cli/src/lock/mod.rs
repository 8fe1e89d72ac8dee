//! `holdfast lock`: holds a lock until it is interrupted, or while a command runs.

mod mutex;
mod process;
mod session;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use holdfast_server::console::print_error;
use nix::sys::signal::Signal;

use crate::client::{ClientArguments, block_on};
use crate::kv::responses::KvResponse;
use crate::output_format::OutputArguments;
use crate::{CommandError, ToolExit};
use mutex::HeldLock;
use process::{ChildProcess, StopSignals};
use session::LeaseSession;

/// The time to live that Go's sessions have if the requested one is not positive.
const FALLBACK_TTL: i64 = 60;

/// Hold a lock, or run a command while holding it.
///
/// It waits for earlier holders, including `etcdctl lock` and Go's concurrency.Mutex. Without a command, it prints the
/// lock's key and holds the lock until it is interrupted. A command gets ETCD_LOCK_KEY and ETCD_LOCK_REV, and its exit
/// code is the tool's. If the lock is lost, the command is terminated and the exit code is 1.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The name of the lock. Its keys begin with NAME/.
    #[arg(value_name = "NAME")]
    name: OsString,
    /// The command and its arguments. Put `--` before it if it has flags.
    #[arg(value_name = "COMMAND")]
    command: Vec<OsString>,
    /// The lock is released this long after its holder has died or lost contact with the cluster.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    output: OutputArguments,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    if arguments.name.is_empty() {
        // The lock would wait for the deletion of every key that begins with a slash.
        return Err(CommandError::usage("the name of the lock is empty").into());
    }
    // Prompt for the password while Ctrl-C still has its usual effect.
    arguments.client.prepare()?;
    match block_on(Box::pin(lock(arguments)))? {
        0 => Ok(()),
        code => Err(ToolExit::Command(code)),
    }
}

/// Returns the exit code of the command.
async fn lock(arguments: &Arguments) -> Result<u8, CommandError> {
    let mut signals = StopSignals::listen()?;
    let ttl = if arguments.ttl > 0 { arguments.ttl } else { FALLBACK_TTL };
    let session = tokio::select! {
        opened = Box::pin(LeaseSession::open(&arguments.client, ttl)) => opened?,
        signal = signals.next() => return Err(interrupted(signal)),
    };
    let result = Box::pin(hold(arguments, &session, &mut signals)).await;
    // Revoking the lease deletes the key, whether it held the lock or was waiting for it.
    if let Err(error) = Box::pin(session.close()).await {
        print_error(&format!(
            "warning: {error}; the lock is released when its lease expires"
        ));
    }
    result
}

async fn hold(
    arguments: &Arguments,
    session: &LeaseSession<'_>,
    signals: &mut StopSignals,
) -> Result<u8, CommandError> {
    let prefix = Bytes::from([arguments.name.as_bytes(), b"/"].concat());
    let not_acquired = |cause| CommandError::environment(format!("the lock was not acquired: {cause}"));
    let mut lease_lost = Box::pin(session.keep_alive());
    let held = tokio::select! {
        biased;
        cause = &mut lease_lost => return Err(not_acquired(cause)),
        signal = signals.next() => return Err(interrupted(signal)),
        acquired = Box::pin(HeldLock::acquire(session, &prefix)) => acquired.map_err(not_acquired)?,
    };
    let mut lost = Box::pin(async {
        tokio::select! {
            cause = lease_lost => cause,
            cause = Box::pin(held.wait_until_lost()) => cause,
        }
    });
    let was_lost = |cause| CommandError::environment(format!("the lock was lost: {cause}"));

    let code = if let Some((program, words)) = arguments.command.split_first() {
        let mut child = ChildProcess::start(program, words, held.key(), held.revision())?;
        let mut is_stopping = false;
        loop {
            tokio::select! {
                code = child.wait() => {
                    // A shell that a signal has ended leaves its children behind, which must not outlast the lock.
                    if is_stopping {
                        tokio::select! {
                            ended = child.terminate() => ended?,
                            cause = &mut lost => {
                                child.terminate().await?;
                                return Err(was_lost(cause));
                            }
                        }
                    }
                    break code?;
                }
                signal = signals.next() => {
                    is_stopping = true;
                    child.forward(signal);
                }
                cause = &mut lost => {
                    print_error(&format!("holdfast lock: {}; terminating the command", was_lost(cause)));
                    child.terminate().await?;
                    let text = "the command was terminated; another holder may have run at the same time";
                    return Err(CommandError::environment(text));
                }
            }
        }
    } else {
        if held.response.print(arguments.output).is_err() {
            return Err(CommandError::environment(
                "cannot write the output, so the lock is not held",
            ));
        }
        tokio::select! {
            _ = signals.next() => 0,
            cause = &mut lost => return Err(was_lost(cause)),
        }
    };

    // A loss is noticed with a delay. Only a key that still exists proves that the lock was held until now.
    let confirmed = tokio::select! {
        confirmed = Box::pin(held.confirm()) => confirmed,
        cause = lost => Err(cause),
    };
    match confirmed {
        Ok(()) => Ok(code),
        Err(cause) if arguments.command.is_empty() => Err(was_lost(cause)),
        Err(cause) => Err(was_lost(cause).with_advice(&format!(
            "the command ended with exit code {code}, but another holder may have run at the same time"
        ))),
    }
}

fn interrupted(signal: Signal) -> CommandError {
    CommandError::environment(format!("the lock was not acquired: interrupted by {signal}"))
}

//! What the operator's `provision` and that of a host say to each other, through the hidden command `provision request`.
//!
//! Both ends are of the same release. So a request and its response are plain types, which have no version, need no
//! defaults, and may change in any release. Each feature declares its own with [`requests!`].

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::command::{CommandError, ErrorKind, Hint};
use crate::exit_code::Exit;
use crate::host::records::commands::Operation;
use crate::invocation::arguments::GlobalArguments;
use crate::output::{ErrorEvent, Output, StepEvent, StepStatus};

pub(crate) trait Request: Declared + Serialize + DeserializeOwned {
    type Response: Serialize + DeserializeOwned;

    /// Whether the host keeps a record of the command that sends it.
    const CHANGES_HOST: bool = false;

    fn settings(&self) -> SettingsUse {
        SettingsUse::OfFile
    }

    /// Runs on the host. `output` records its events, and passes its progress on to the operator.
    fn serve(self, global: &GlobalArguments, output: &Output) -> Result<Self::Response, CommandError>;
}

/// A request that the read-only login may send. It changes nothing, whatever its content.
pub(crate) trait ReadOnly: Request {
    fn without_secrets(response: Self::Response) -> Self::Response;
}

/// Only [`requests!`] implements this trait, so a host has a handler for every request that can be sent.
pub(crate) trait Declared {
    const NAME: &'static str;
}

/// Declares the requests of a feature, and lists them in `HANDLERS`.
macro_rules! requests {
    ($($request:ident),+ $(,)?) => {
        $(impl $crate::remote::request::Declared for $request {
            const NAME: &'static str = stringify!($request);
        })+

        pub(crate) const HANDLERS: &[$crate::remote::request::Handler] =
            &[$($crate::remote::request::Handler::of::<$request>()),+];
    };
}
pub(crate) use requests;

pub(crate) struct Handler {
    pub(crate) name: &'static str,
    pub(crate) changes_host: bool,
    pub(crate) serve: fn(Value, &GlobalArguments, &Output) -> Result<Value, CommandError>,
}

impl Handler {
    pub(crate) const fn of<R: Request>() -> Handler {
        Handler {
            name: R::NAME,
            changes_host: R::CHANGES_HOST,
            serve: |request, global, output| {
                let request = R::deserialize(request).map_err(CommandError::caused_by)?;
                Ok(json!(request.serve(global, output)?))
            },
        }
    }

    pub(crate) const fn read_only<R: ReadOnly>() -> Handler {
        Handler {
            name: R::NAME,
            changes_host: R::CHANGES_HOST,
            serve: |request, global, output| {
                let request = R::deserialize(request).map_err(CommandError::caused_by)?;
                Ok(json!(R::without_secrets(request.serve(global, output)?)))
            },
        }
    }
}

/// The settings that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettingsUse {
    /// Those that the run wants the host to have.
    OfFile,
    /// Likewise, and they become the host's own. A host that keeps its settings uses the applied ones instead.
    ToApply,
    Applied,
    Edited,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Settings {
    /// The text of a `provision.toml`.
    Sent(String),
    Applied,
    Edited,
}

/// The standard input of `provision request`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Envelope<R> {
    /// What the operator has typed, for advice that repeats it with a further flag.
    pub(crate) command_line: Vec<String>,
    /// The same command, for the host's record. `None` if it changes nothing.
    pub(crate) operation: Option<Operation>,
    pub(crate) settings: Settings,
    pub(crate) request: R,
}

/// How a request has ended. With a [`Failure`], it is the last line of the output of `provision request`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcome<T, E = CommandError> {
    /// What the host has done, also before a failure.
    pub(crate) steps: Vec<StepEvent>,
    pub(crate) result: Result<T, E>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) kind: ErrorKind,
    pub(crate) cause: String,
    pub(crate) hints: Vec<Hint>,
}

impl Failure {
    pub(crate) fn of(error: &CommandError) -> Failure {
        Failure {
            kind: error.kind(),
            cause: error.cause().to_string(),
            hints: error.hints().to_vec(),
        }
    }
}

/// For a handler that has run a command: fails unless that has ended with success or with `accepted`.
pub(crate) fn require_exit(exit: Exit, accepted: Exit, output: &Output) -> Result<(), CommandError> {
    if exit == Exit::Done || exit == accepted {
        return Ok(());
    }

    // Such a command has printed its reason, as an error or as its last step that did not go well.
    let error = output.recorded::<ErrorEvent>().pop().map(|event| event.error);
    let is_problem = |step: &StepEvent| !matches!(step.status, StepStatus::Ok | StepStatus::Changed);
    let step = output.recorded::<StepEvent>().into_iter().rfind(is_problem);
    let cause = match (exit, error.or(step.map(|step| step.detail))) {
        (Exit::CheckFailed, _) => "a check failed".to_owned(),
        (_, Some(cause)) => cause,
        (_, None) => format!("a command ended with exit code {}", exit.code()),
    };
    Err(CommandError::new(ErrorKind::of_exit(exit), cause))
}

/// The result of a command that has ended with success or with `accepted`.
pub(crate) fn result_of<T: DeserializeOwned>(exit: Exit, accepted: Exit, output: &Output) -> Result<T, CommandError> {
    #[derive(Deserialize)]
    struct LastEvent<T> {
        result: T,
    }

    require_exit(exit, accepted, output)?;
    let last = output.recorded::<LastEvent<T>>().pop();
    Ok(last
        .ok_or_else(|| CommandError::failed("a command ended without its result"))?
        .result)
}

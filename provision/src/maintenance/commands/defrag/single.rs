//! `provision defrag` in a cluster of one member.

use std::path::Path;

use serde_json::{Value, json};

use super::common::{
    DefragArguments, PHASE, free_disk_space, history_path, report_defer, report_done, report_skip, report_would_run,
};
use super::results::{Decision, DefragVerdict, SingleDefragResult};
use crate::client::{self, Alarm, MemberAddress, MemberClient, MemberError, MemberMetrics, MemberStatus};
use crate::command::CommandError;
use crate::config::{ByteSize, Spec};
use crate::exit_code::Exit;
use crate::host::maintenance;
use crate::host::maintenance::{LastDefrag, describe_last_reclaim};
use crate::maintenance::defrag_policy::{DefragDecision, DefragInputs, decide_defrag, fragmentation};
use crate::maintenance::rolling::RollingError;
use crate::output::{Output, StepStatus};
use crate::{clock, paths};

pub(super) fn run(
    spec: &Spec,
    url: &MemberAddress,
    arguments: &DefragArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let mut client = MemberClient::connect(url)?;
    let status = client.status()?;
    let alarms = alarms(&mut client)?;
    let history = history_path(&arguments.state_dir);
    let inputs = DefragInputs {
        settings: &spec.defrag,
        status: &status,
        alarms: &alarms,
        quota: status.quota.unwrap_or(spec.quota),
        in_place: client::is_holdfast(url),
        free_space: free_disk_space(spec, arguments),
        last: maintenance::last_defrag(&history)?,
        unix_seconds: clock::unix_seconds(),
        disabled: Path::new(paths::DEFRAG_DISABLED).exists(),
        forced: arguments.now,
    };
    log_before(url, &inputs, output);
    let decision = decide_defrag(&inputs);
    match decision {
        DefragDecision::Skip { why } => Ok(report_skip(output, &why)),
        DefragDecision::Defer { why } => Ok(report_defer(output, &why)),
        DefragDecision::Unhealthy { why } => {
            output.result(DefragVerdict {
                decision: Decision::Refuse,
                why: why.clone(),
            });
            Err(RollingError::Unhealthy {
                url: url.to_string(),
                why,
            }
            .into())
        }
        DefragDecision::Run { why, forecast } => {
            let text = format!("{why}; a pause of about {:.1} s is expected", forecast.as_secs_f64());
            if arguments.plan {
                return Ok(report_would_run(output, &text));
            }
            let facts = json!({ "decision": "run", "forecast_s": forecast.as_secs_f64() });
            output.log(StepStatus::Ok, PHASE, &text, facts);
            defragment(&mut client, spec, &status, arguments, output)
        }
    }
}

/// Returns the active alarms. A server that does not implement alarms is treated as having no alarms.
fn alarms(client: &mut MemberClient) -> Result<Vec<Alarm>, MemberError> {
    match client.alarms() {
        Err(MemberError::Refused {
            code: tonic::Code::Unimplemented,
            ..
        }) => Ok(Vec::new()),
        other => other,
    }
}

fn log_before(url: &MemberAddress, inputs: &DefragInputs<'_>, output: &Output) {
    let status = inputs.status;
    let text = format!(
        "before: {url} member {}, size {}, in use {}, {:.0} % free, quota {}",
        status.member_id,
        status.size.rounded(),
        status.in_use.rounded(),
        fragmentation(status) * 100.0,
        inputs.quota.rounded()
    );
    output.log(StepStatus::Ok, PHASE, &text, sizes(status));

    let record = MemberMetrics::scrape(url).reclaim_record();
    let text = describe_last_reclaim(record, inputs.last);
    output.log(StepStatus::Ok, PHASE, &text, json!({ "last_reclaim": record }));
}

fn sizes(status: &MemberStatus) -> Value {
    json!({ "size": status.size.bytes(), "in_use": status.in_use.bytes() })
}

fn defragment(
    client: &mut MemberClient,
    spec: &Spec,
    before: &MemberStatus,
    arguments: &DefragArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let began = clock::now();
    client.defragment(spec.defrag.timeout.as_duration())?;
    let took = began.elapsed();
    let after = client.status()?;
    let reclaimed = before.size.bytes().saturating_sub(after.size.bytes());
    let reclaimed = ByteSize::from_bytes(reclaimed);
    let text = format!(
        "after: size {}, in use {}, {} reclaimed, took {:.3} s",
        after.size.rounded(),
        after.in_use.rounded(),
        reclaimed.rounded(),
        took.as_secs_f64()
    );
    report_done(arguments, output, &text, sizes(&after));
    let defrag = LastDefrag {
        unix_seconds: clock::unix_seconds(),
        size_before: before.size.bytes(),
        size_after: after.size.bytes(),
        in_use: after.in_use.bytes(),
        took_ms: u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
    };
    maintenance::record_defrag(&history_path(&arguments.state_dir), defrag)?;
    output.result(SingleDefragResult {
        decision: Decision::Run,
        size_before: defrag.size_before,
        size_after: defrag.size_after,
        took_ms: defrag.took_ms,
    });
    Ok(Exit::Done)
}

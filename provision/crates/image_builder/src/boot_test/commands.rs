//! The command `test`.

use std::fs;

use provision_base::builder::TestArguments;
use provision_base::output::Output;

use crate::boot_test::{self, BootTestPlan};
use crate::description::lookup::read_description;
use crate::support::error::{ImageError, file_error};
use crate::vm::guest::find_etcdctl;

pub(crate) fn test(arguments: &TestArguments, output: &Output) -> Result<(), ImageError> {
    let plan = BootTestPlan {
        image: arguments.image_file.clone(),
        description: read_description(&arguments.image, &arguments.work.join("built-in"))?,
        work: arguments.work.clone(),
        etcdctl: find_etcdctl(arguments.etcdctl.as_deref())?,
        accelerator: arguments.accelerator,
        firmware: arguments.firmware.clone(),
        memory_mib: arguments.memory,
        ci: std::env::var("CI").is_ok_and(|value| value == "true"),
    };
    let report = boot_test::run(&plan)?;
    for (name, text) in [("report.json", report.json()), ("report.junit.xml", report.junit())] {
        let path = plan.work.join(name);
        fs::write(&path, text).map_err(file_error("write", &path))?;
    }
    output.line(report.table().trim_end());
    output.result(&report);
    let failures = report.failures();
    if failures.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = failures.iter().map(|case| case.name.as_str()).collect();
    Err(ImageError::Verification {
        image: report.image.clone(),
        failed: names.len(),
        total: report.cases.len(),
        names: names.join(", "),
    })
}

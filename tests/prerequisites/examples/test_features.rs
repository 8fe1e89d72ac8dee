//! An empty example without dependencies. When a build selects any example, Cargo enables the features that
//! dev-dependencies request. The Makefile selects this one, so that `make test` reuses what `make run` has compiled.

fn main() {}

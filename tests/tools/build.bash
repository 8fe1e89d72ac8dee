# shellcheck shell=bash disable=SC2034
# The absolute paths of the build under test, to be sourced. BUILD is debug (the default), release or published, as in the
# Makefile, which writes these files. ETCD_RELEASE selects the etcd that the tests of hosts and images run.

TOP=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
TARGET_DIR=$(cd "$TOP" && realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")

case ${BUILD:-debug} in
debug)
    PROGRAMS=$TARGET_DIR/debug
    IMAGES=$TOP/target/images-to-try
    ;;
release)
    PROGRAMS=$TARGET_DIR/release
    IMAGES=$TOP/target/images
    ;;
published)
    PROGRAMS=$TOP/target/published/usr/bin
    IMAGES=$TOP/target/images-published
    # The container tests install these packages instead of making their own.
    RELEASE_DIR=$TOP/target/dist
    # The suites of etcd and Kubernetes otherwise run the debug server.
    export HOLDFAST_BIN=$PROGRAMS/holdfast
    ;;
*)
    echo "BUILD is release, debug or published, not '$BUILD'" >&2
    exit 2
    ;;
esac

PROVISION=$PROGRAMS/provision
HOLDFAST=$PROGRAMS/holdfast
ETCD_DIR=$TOP/target/etcd/${ETCD_RELEASE:-3.7}

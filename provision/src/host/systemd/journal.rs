//! Adds a line to the journal of a unit, with journald's native protocol.

use std::io;
use std::os::unix::net::UnixDatagram;

const SOCKET: &str = "/run/systemd/journal/socket";

/// `journalctl -u` shows an entry with `OBJECT_SYSTEMD_UNIT` only if root has written it.
pub(crate) fn log_for_unit(unit: &str, text: &str) -> io::Result<()> {
    // A line break would end the field.
    let text = text.replace('\n', " ");
    let entry = format!("MESSAGE={text}\nPRIORITY=6\nSYSLOG_IDENTIFIER=provision\nOBJECT_SYSTEMD_UNIT={unit}\n");

    // A stalled journal must not hold up the caller.
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to(entry.as_bytes(), SOCKET).map(drop)
}

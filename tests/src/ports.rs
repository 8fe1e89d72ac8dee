//! Loopback ports for servers, without races between parallel tests or with outgoing connections.
//!
//! A process reserves a block of ports by listening on the first of them until it exits.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Below Linux's ephemeral ports, one of which a connection could take while a member restarts.
const PORTS: Range<u16> = 10_240..32_768;
const BLOCK_SIZE: u16 = 64;

struct Block {
    _reservation: TcpListener,
    unused: Range<u16>,
}

/// A port that is free, and that no other running test gets.
///
/// # Panics
/// If there is none.
pub fn free_port() -> u16 {
    static BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    let mut blocks = BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        match blocks.last_mut().and_then(|block| block.unused.next()) {
            Some(port) if listen(port).is_some() => return port,
            Some(_) => {}
            None => blocks.push(reserve_block()),
        }
    }
}

/// Several ports from [`free_port`].
pub fn free_ports<const COUNT: usize>() -> [u16; COUNT] {
    [(); COUNT].map(|()| free_port())
}

fn reserve_block() -> Block {
    let firsts = PORTS.step_by(BLOCK_SIZE.into());
    let count = firsts.len();
    // Consecutive tests get different blocks, and so do not see each other's closing connections.
    let offset = std::process::id() as usize % count;
    let reserve = |first| {
        Some(Block {
            _reservation: listen(first)?,
            unused: first + 1..first + BLOCK_SIZE,
        })
    };
    firsts
        .cycle()
        .skip(offset)
        .take(count)
        .find_map(reserve)
        .expect("loopback has a free block of ports")
}

fn listen(port: u16) -> Option<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()
}

//! Pushes to volumes that run in the test's own process, without mounts or sockets.

mod cases;
mod random;

//! Locks the mutexes of this module.

use std::sync::Mutex;

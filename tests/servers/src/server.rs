//! What a [`Disk`](crate::Disk) and a [`Clock`](crate::Clock) need from a server.

use std::path::Path;

use crate::{MongoDb, MySql, Nats, Postgres, Redis, Stop};

/// A single server.
pub trait Server {
    /// Crashes the server, calls `change` with the folder of all its files, and restarts the server.
    fn while_down(&mut self, change: &mut dyn FnMut(&Path));
}

impl Server for Postgres {
    fn while_down(&mut self, change: &mut dyn FnMut(&Path)) {
        self.stop(Stop::Immediate);
        change(self.socket_folder());
        self.start_again();
    }
}

impl Server for MySql {
    fn while_down(&mut self, change: &mut dyn FnMut(&Path)) {
        self.stop(Stop::Immediate);
        change(self.folder());
        self.start_again();
    }
}

impl Server for Redis {
    fn while_down(&mut self, change: &mut dyn FnMut(&Path)) {
        self.kill();
        change(self.folder());
        self.repair_log();
        self.start_again();
    }
}

impl Server for MongoDb {
    fn while_down(&mut self, change: &mut dyn FnMut(&Path)) {
        self.kill();
        change(self.folder());
        self.start_again();
    }
}

impl Server for Nats {
    fn while_down(&mut self, change: &mut dyn FnMut(&Path)) {
        self.kill();
        change(self.folder());
        self.start_again();
    }
}

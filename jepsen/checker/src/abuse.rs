//! The kinds of abusive clients. The list lives here because both the simulator and `jepsen abuse`
//! match on it exhaustively, so a new kind doesn't compile until both implement it.

/// Declares a fieldless enum with `ALL`, `name()` and `Display`, given the name that each variant
/// has on command lines and in reports.
#[macro_export]
macro_rules! kinds {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name { $($(#[$vdoc])* $variant,)* }

        impl $name {
            /// Every variant, in declaration order.
            pub const ALL: &[$name] = &[$($name::$variant),*];

            /// The name used on command lines and in reports.
            pub fn name(self) -> &'static str {
                match self { $($name::$variant => $text,)* }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}

kinds! {
    /// A way in which a client can try to exhaust a member's resources.
    Abuse {
        /// Sends tiny or malformed requests, and never reads from its socket.
        UnreadResponses = "unread-responses",
        /// Opens and resets HTTP/2 streams as fast as it can.
        Resets = "resets",
        /// Opens many connections without sending a request.
        IdleConnections = "idle-connections",
        /// Sends large requests to the JSON gateway.
        JsonBodies = "json-bodies",
        /// Opens many watch streams, and sends a gzip bomb on each.
        GzipWatches = "gzip-watches",
        /// Sends large puts that the server has to reject.
        RejectedPuts = "rejected-puts",
        /// Sends txns with as many puts and deletes as the limits allow.
        HugeTxn = "huge-txn",
        /// Starts many large puts, but never sends their last bytes.
        UnfinishedPuts = "unfinished-puts",
        /// Requests many large ranges with a short deadline.
        ExpiredLists = "expired-lists",
        /// Requests many ranges sorted by value.
        SortedLists = "sorted-lists",
        /// Reads a large value hundreds of times in one txn.
        NestedReads = "nested-reads",
        /// Writes large values that add up to more than the memory budget.
        LargeValues = "large-values",
        /// Sends small puts that each make the server copy a large previous value, and doesn't read
        /// the responses.
        PreviousValues = "previous-values",
        /// Requests thousands of leases.
        LeaseGrants = "lease-grants",
        /// Opens thousands of watches on one prefix, then writes many keys under it together.
        ManyWatchers = "many-watchers",
        /// Lets a watch fall far behind.
        LaggingWatch = "lagging-watch",
        /// Requests many large responses, and reads only the first bytes of each.
        StalledReaders = "stalled-readers",
    }
}

impl Abuse {
    /// Returns `true` if this client causes so much work on the server that it is slow to simulate.
    pub fn is_costly(self) -> bool {
        matches!(
            self,
            Self::LargeValues
                | Self::ManyWatchers
                | Self::LaggingWatch
                | Self::PreviousValues
                | Self::LeaseGrants
                | Self::JsonBodies
                | Self::SortedLists
        )
    }
}

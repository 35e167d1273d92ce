//! The memory that one request holds, from the arrival of its frame until its response is built.

use std::time::Duration;

use reactor::resource::FairPermit;

use super::requests::FrameCharge;

/// The resources of one request. They are released on drop. The default permit holds nothing.
#[derive(Default)]
pub struct RequestPermit {
    /// The memory charge for the frame.
    pub charge: FrameCharge,
    /// The working memory for the decoded request. `None` for small requests.
    pub work: Option<FairPermit>,
}

impl RequestPermit {
    /// Creates the permit of a request that has not been decoded yet.
    pub fn new(charge: FrameCharge) -> RequestPermit {
        RequestPermit { charge, work: None }
    }

    /// Returns whether other requests are waiting for memory that this request holds.
    pub fn blocks_others(&self) -> bool {
        self.charge.is_contended()
            || self.work.as_ref().is_some_and(|work| work.should_release(Duration::ZERO))
    }
}

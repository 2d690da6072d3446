//! Builds the services of this crate, in the order of their dependencies.

use std::sync::Arc;

use cellfs_base::sync::lock;
use cellfs_cell::service;
use cellfs_cell::wiring::CellServices;
use cellfs_content::wiring::ContentServices;
use cellfs_mirrors::MirrorService;
use cellfs_ordering::OrderingService;
use cellfs_replication::wiring::ReplicaServices;
use cellfs_retention::survey::ContentSurveyor;

use crate::HandoverService;
use crate::availability::AvailabilityCheck;
use crate::forget::ForgetService;
use crate::holdings::HoldingFinder;
use crate::last_copies::LastCopyGuard;
use crate::leave::LeaveService;
use crate::losses::LossFinder;
use crate::pass::ContentGiver;
use crate::survivors::SurvivorFinder;
use crate::take::ContentTaker;

impl HandoverService {
    /// Builds the services, without starting any job.
    pub fn new(
        cell: &CellServices,
        content: &ContentServices,
        replicas: &ReplicaServices,
        ordering: &Arc<OrderingService>,
        mirrors: &Arc<MirrorService>,
        surveyor: &Arc<ContentSurveyor>,
    ) -> Arc<Self> {
        let holdings = service!(HoldingFinder cell[members, roles, volumes, objects]);
        let survivors = service!(SurvivorFinder
            cell[members, objects, inventory] content[keep] [surveyor]
        );
        let taker = service!(ContentTaker
            cell[members, roles, volumes, objects]
            content[placement, scrub, transfers, promise_book, keep] replicas[replication]
            [holdings]
        );
        let losses = service!(LossFinder
            cell[members, roles, volumes] content[scrub] [holdings, survivors]
        );
        // No departure counts as searched before the guard has run.
        *lock(&cell.roles.searched_departures) = Some(0);
        let last_copies = service!(LastCopyGuard
            cell[options, members, roles, volumes] [holdings, survivors],
            members_changed: Default::default()
        );
        let giver = service!(ContentGiver
            cell[options, members, settings, roles, volumes, objects]
            content[keep, promises, placement, passes] [holdings, survivors],
            state: Default::default()
        );
        let leaving = service!(LeaveService
            cell[stop, members, settings, roles, volumes, folders] content[placement, passes]
            [ordering, giver]
        );
        let availability = service!(AvailabilityCheck
            cell[options, members, roles, volumes] content[transfers] [holdings, survivors],
            memory: Default::default()
        );
        let forgetting = service!(ForgetService
            cell[members, settings, volumes, objects, tokens] [ordering, mirrors]
        );
        service!(Self
            cell[members]
            [forgetting, holdings, taker, losses, last_copies, availability, giver, leaving, ordering]
        )
    }
}

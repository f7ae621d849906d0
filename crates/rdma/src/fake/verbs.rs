//! The libibverbs objects and calls of the fake devices.

// All unsafe code here has the same justification. Each object pointer comes from a `Box` that this module handed out,
// and only the caller holds it. The caller destroys objects in the order that libibverbs requires, so an object's
// parent is still alive whenever the object is used.
#![allow(unsafe_op_in_unsafe_fn, clippy::undocumented_unsafe_blocks)]

use super::{Card, DEVICES, State};
use crate::sys::{
    self, DeviceAttr, IbvCompChannel, IbvContext, IbvCq, IbvDevice, IbvMr, IbvPd, IbvQp, PortAttr, QpAttr,
    QpInitAttr, SendWr, Verbs, Wc,
};
use libc::{c_char, c_int, c_uint, c_void, size_t};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    mem::zeroed,
    ptr::null_mut,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering::SeqCst},
    },
};

const WC_WR_FLUSH_ERR: c_int = 5;
/// The completion statuses of a read with a wrong key, and of a read that gets no response.
const WC_REM_ACCESS_ERR: c_int = 10;
const WC_RETRY_EXC_ERR: c_int = 12;

static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(1);
/// The registered memory regions, by key. A read holds the lock, so that its regions cannot be deregistered meanwhile.
static REGIONS: Mutex<BTreeMap<u32, Registered>> = Mutex::new(BTreeMap::new());
/// Connected queue pairs by number.
static ROUTES: Mutex<BTreeMap<u32, Route>> = Mutex::new(BTreeMap::new());

struct Registered {
    device: u64,
    access: c_int,
    range: std::ops::Range<u64>,
}

struct Route {
    device: u64,
    card: Card,
    peer: u32,
    address: sys::AhAttr,
}

impl Route {
    fn reaches(&self, to: &Self) -> bool {
        self.card.network == to.card.network
            && self.address.dlid == to.card.lid.unwrap_or(0)
            && (self.address.is_global == 1 || !to.card.grh_required)
    }
}

/// The number of the device at the other end of a queue pair, if packets can travel in both directions.
fn peer_device(pair: u32) -> Option<u64> {
    let routes = ROUTES.lock();
    let out = routes.get(&pair)?;
    let back = routes.get(&out.peer)?;
    (back.peer == pair && out.reaches(back) && back.reaches(out)).then_some(back.device)
}

// ---- Fake objects. Each starts with the libibverbs structure that callers see, so pointers can be cast. ----

#[repr(C)]
struct Context {
    known: IbvContext,
    state: Arc<State>,
    birth: u64,
}

impl Context {
    /// The error number for calls on this context: `EIO` if the device was unplugged or set to fail, and otherwise 0.
    fn answer(&self) -> c_int {
        match self.birth == self.state.birth() && !self.state.fails.load(SeqCst) {
            true => 0,
            false => libc::EIO,
        }
    }
}

#[repr(C)]
struct Domain {
    known: IbvPd,
    context: *mut Context,
}

#[repr(C)]
struct Region {
    known: IbvMr,
    context: *mut Context,
}

#[repr(C)]
struct Channel {
    known: IbvCompChannel,
    context: *mut Context,
    queue: *mut Queue,
}

#[repr(C)]
struct Queue {
    known: IbvCq,
    channel: *mut Channel,
    is_armed: AtomicBool,
    completions: Mutex<VecDeque<Wc>>,
}

impl Queue {
    unsafe fn complete(&self, number: u64, status: c_int) {
        let mut completion: Wc = zeroed();
        completion.wr_id = number;
        completion.status = status;
        self.completions.lock().push_back(completion);
        if !self.channel.is_null() && self.is_armed.swap(false, SeqCst) {
            libc::write((*self.channel).known.fd, (&raw const ONE).cast(), 8);
        }
    }
}

static ONE: u64 = 1;

#[repr(C)]
struct Pair {
    known: IbvQp,
    queue: *mut Queue,
    state: AtomicI32,
    /// The ids of the read requests that were left hanging. They complete with an error when the pair is flushed.
    swallowed: Mutex<Vec<u64>>,
}

unsafe fn state<'a>(context: *mut Context) -> &'a State {
    let context: &Context = &*context;
    &context.state
}

/// Moves `object` to the heap for the caller, and counts it as a live object of the device.
unsafe fn made<T>(context: *mut Context, object: T) -> *mut T {
    state(context).objects.fetch_add(1, SeqCst);
    Box::into_raw(Box::new(object))
}

/// Frees an object that `made` returned, and returns the context's error number.
unsafe fn destroyed<T>(context: *mut Context, object: *mut T) -> c_int {
    state(context).objects.fetch_sub(1, SeqCst);
    drop(Box::from_raw(object));
    (*context).answer()
}

fn failed<T>(errno: c_int) -> *mut T {
    unsafe { *libc::__errno_location() = errno };
    null_mut()
}

fn text<const N: usize>(text: &str) -> [c_char; N] {
    let mut out = [0; N];
    out.iter_mut()
        .zip(text.bytes())
        .for_each(|(o, b)| *o = b as c_char);
    out
}

// ---- Fake libibverbs calls ----

pub(super) static VERBS: Verbs = Verbs {
    get_device_list,
    free_device_list,
    open_device,
    close_device,
    query_device,
    query_port,
    query_gid,
    query_pkey,
    get_async_event,
    ack_async_event,
    reg_mr_iova2: Some(reg_mr_iova2),
    alloc_pd,
    dealloc_pd,
    reg_mr,
    dereg_mr,
    create_comp_channel,
    destroy_comp_channel,
    create_cq,
    destroy_cq,
    get_cq_event,
    ack_cq_events,
    create_qp,
    modify_qp,
    destroy_qp,
    wc_status_str,
};

unsafe extern "C" fn get_device_list(len: *mut c_int) -> *mut *mut IbvDevice {
    let devices = DEVICES.lock();
    let plugged_in = devices.iter().filter(|d| d.birth() != 0);
    let mut list: Vec<_> = plugged_in
        .map(|d| {
            let mut device: IbvDevice = zeroed();
            device.name = text(&d.name());
            device.dev_name = text(&d.node());
            Box::into_raw(Box::new(device))
        })
        .collect();
    *len = list.len() as c_int;
    list.push(null_mut());
    Box::into_raw(list.into_boxed_slice()).cast()
}

unsafe extern "C" fn free_device_list(list: *mut *mut IbvDevice) {
    let len = (0..).take_while(|i| !(*list.add(*i)).is_null()).count();
    let list = Box::from_raw(std::ptr::slice_from_raw_parts_mut(list, len + 1));
    list[..len].iter().for_each(|d| drop(Box::from_raw(*d)));
}

unsafe extern "C" fn open_device(device: *mut IbvDevice) -> *mut IbvContext {
    let found = DEVICES
        .lock()
        .iter()
        .find(|d| text(&d.name()) == (*device).name)
        .cloned();
    let Some(state) = found.filter(|d| d.birth() != 0) else {
        return failed(libc::ENODEV);
    };
    let mut known: IbvContext = zeroed();
    known.async_fd = libc::eventfd(0, libc::EFD_CLOEXEC);
    known.num_comp_vectors = 1;
    known.ops.poll_cq = Some(poll_cq);
    known.ops.req_notify_cq = Some(req_notify_cq);
    known.ops.post_send = Some(post_send);
    let birth = state.birth();
    state.objects.fetch_add(1, SeqCst);
    Box::into_raw(Box::new(Context { known, state, birth })).cast()
}

unsafe extern "C" fn close_device(context: *mut IbvContext) -> c_int {
    let context = Box::from_raw(context.cast::<Context>());
    libc::close(context.known.async_fd);
    context.state.objects.fetch_sub(1, SeqCst);
    0
}

unsafe extern "C" fn query_device(context: *mut IbvContext, attr: *mut DeviceAttr) -> c_int {
    let context = context.cast::<Context>();
    ((*attr).max_qp_wr, (*attr).max_cqe) = (1024, 1024);
    ((*attr).max_qp_rd_atom, (*attr).max_qp_init_rd_atom) = (16, 16);
    (*attr).phys_port_cnt = state(context).ports.len() as u8;
    (*context).answer()
}

unsafe extern "C" fn query_port(context: *mut IbvContext, _port: u8, attr: *mut PortAttr) -> c_int {
    // Report an active Ethernet port with an MTU of 4096 bytes.
    (
        (*attr).state,
        (*attr).max_mtu,
        (*attr).active_mtu,
        (*attr).link_layer,
    ) = (4, 5, 5, 2);
    ((*attr).gid_tbl_len, (*attr).max_msg_sz) = (1, 1 << 30);
    let card = state(context.cast()).card.lock();
    if let Some(lid) = card.lid {
        ((*attr).link_layer, (*attr).lid) = (1, lid);
    }
    (*attr).flags = card.grh_required.into();
    (*attr).pkey_tbl_len = card.pkeys.len() as u16;
    ((*attr).active_width, (*attr).active_speed) = (2, if card.slow { 32 } else { 128 });
    (*context.cast::<Context>()).answer()
}

unsafe extern "C" fn query_gid(
    context: *mut IbvContext,
    port: u8,
    _index: c_int,
    gid: *mut sys::Gid,
) -> c_int {
    let context = context.cast::<Context>();
    (*gid).raw = state(context).ports[usize::from(port) - 1];
    (*context).answer()
}

unsafe extern "C" fn query_pkey(context: *mut IbvContext, _port: u8, index: c_int, pkey: *mut u16) -> c_int {
    *pkey = state(context.cast()).card.lock().pkeys[index as usize].to_be();
    0
}

unsafe extern "C" fn get_async_event(context: *mut IbvContext, event: *mut sys::AsyncEvent) -> c_int {
    let Some(kind) = state(context.cast()).events.lock().pop() else {
        return -1;
    };
    (*event).event_type = kind;
    0
}

unsafe extern "C" fn ack_async_event(_event: *mut sys::AsyncEvent) {}

unsafe extern "C" fn reg_mr_iova2(
    domain: *mut IbvPd,
    start: *mut c_void,
    len: size_t,
    iova: u64,
    access: c_uint,
) -> *mut IbvMr {
    let state = state((*domain.cast::<Domain>()).context);
    if iova != start as u64 || state.card.lock().rejects_relaxed_ordering {
        return failed(libc::EINVAL);
    }
    reg_mr(domain, start, len, access as c_int)
}

unsafe extern "C" fn alloc_pd(context: *mut IbvContext) -> *mut IbvPd {
    let context = context.cast::<Context>();
    match (*context).answer() {
        0 => made(
            context,
            Domain {
                known: zeroed(),
                context,
            },
        )
        .cast(),
        errno => failed(errno),
    }
}

unsafe extern "C" fn dealloc_pd(domain: *mut IbvPd) -> c_int {
    let domain = domain.cast::<Domain>();
    destroyed((*domain).context, domain)
}

unsafe extern "C" fn reg_mr(
    domain: *mut IbvPd,
    start: *mut c_void,
    len: size_t,
    access: c_int,
) -> *mut IbvMr {
    let context = (*domain.cast::<Domain>()).context;
    let state = state(context);
    state.wait_while_stalled();
    let errno = state.refuses.load(SeqCst).max((*context).answer());
    if errno != 0 {
        return failed(errno);
    }
    let key = NEXT_NUMBER.fetch_add(1, SeqCst) as u32;
    REGIONS.lock().insert(
        key,
        Registered {
            device: state.number,
            access,
            range: start as u64..start as u64 + len as u64,
        },
    );
    let mut usage = state.usage.lock();
    usage.registrations += 1;
    usage.relaxed_registrations += usize::from(access & sys::ACCESS_RELAXED_ORDERING != 0);
    let mut known: IbvMr = zeroed();
    (known.lkey, known.rkey) = (key, key);
    made(context, Region { known, context }).cast()
}

unsafe extern "C" fn dereg_mr(region: *mut IbvMr) -> c_int {
    REGIONS.lock().remove(&(*region).rkey);
    let region = region.cast::<Region>();
    state((*region).context).wait_while_stalled();
    destroyed((*region).context, region)
}

unsafe extern "C" fn create_comp_channel(context: *mut IbvContext) -> *mut IbvCompChannel {
    let context = context.cast::<Context>();
    let mut known: IbvCompChannel = zeroed();
    known.fd = libc::eventfd(0, libc::EFD_SEMAPHORE | libc::EFD_CLOEXEC);
    let queue = null_mut();
    made(
        context,
        Channel {
            known,
            context,
            queue,
        },
    )
    .cast()
}

unsafe extern "C" fn destroy_comp_channel(channel: *mut IbvCompChannel) -> c_int {
    libc::close((*channel).fd);
    let channel = channel.cast::<Channel>();
    destroyed((*channel).context, channel)
}

unsafe extern "C" fn create_cq(
    context: *mut IbvContext,
    _len: c_int,
    _any: *mut c_void,
    channel: *mut IbvCompChannel,
    _vector: c_int,
) -> *mut IbvCq {
    let queue = Queue {
        known: IbvCq { context },
        channel: channel.cast(),
        is_armed: AtomicBool::new(false),
        completions: Mutex::default(),
    };
    match (*context.cast::<Context>()).answer() {
        0 => {}
        errno => return failed(errno),
    }
    let queue = made(context.cast(), queue);
    if !channel.is_null() {
        (*channel.cast::<Channel>()).queue = queue;
    }
    queue.cast()
}

unsafe extern "C" fn destroy_cq(queue: *mut IbvCq) -> c_int {
    destroyed((*queue).context.cast(), queue.cast::<Queue>())
}

unsafe extern "C" fn get_cq_event(
    channel: *mut IbvCompChannel,
    queue: *mut *mut IbvCq,
    _any: *mut *mut c_void,
) -> c_int {
    let mut count = 0_u64;
    if libc::read((*channel).fd, (&raw mut count).cast(), 8) != 8 {
        return -1;
    }
    *queue = (*channel.cast::<Channel>()).queue.cast();
    0
}

unsafe extern "C" fn ack_cq_events(_queue: *mut IbvCq, _count: c_uint) {}

unsafe extern "C" fn create_qp(domain: *mut IbvPd, init: *mut QpInitAttr) -> *mut IbvQp {
    let context = (*domain.cast::<Domain>()).context;
    match (*context).answer() {
        0 => {}
        errno => return failed(errno),
    }
    let mut known: IbvQp = zeroed();
    known.context = context.cast();
    known.qp_num = NEXT_NUMBER.fetch_add(1, SeqCst) as u32;
    let pair = Pair {
        known,
        queue: (*init).send_cq.cast(),
        state: AtomicI32::new(0),
        swallowed: Mutex::default(),
    };
    made(context, pair).cast()
}

unsafe extern "C" fn modify_qp(pair: *mut IbvQp, attr: *mut QpAttr, _mask: c_int) -> c_int {
    let pair = pair.cast::<Pair>();
    let answer = (*(*pair).known.context.cast::<Context>()).answer();
    if answer == 0 {
        let state = state((*pair).known.context.cast());
        if (*attr).qp_state == sys::QPS_INIT {
            state.usage.lock().pkey_index = (*attr).pkey_index;
        }
        if (*attr).qp_state == sys::QPS_RTR {
            let route = Route {
                device: state.number,
                card: state.card.lock().clone(),
                peer: (*attr).dest_qp_num,
                address: (*attr).ah_attr,
            };
            if route.card.grh_required && route.address.is_global == 0 {
                return libc::EINVAL;
            }
            state.usage.lock().service_level = route.address.sl;
            ROUTES.lock().insert((*pair).known.qp_num, route);
        }
        (*pair).state.store((*attr).qp_state, SeqCst);
        if (*attr).qp_state == sys::QPS_ERR {
            flush(&*pair);
        }
    }
    answer
}

unsafe fn flush(pair: &Pair) {
    for number in pair.swallowed.lock().drain(..) {
        (*pair.queue).complete(number, WC_WR_FLUSH_ERR);
    }
}

unsafe extern "C" fn destroy_qp(pair: *mut IbvQp) -> c_int {
    if state((*pair).context.cast()).keeps_pairs.load(SeqCst) {
        return libc::EBUSY;
    }
    ROUTES.lock().remove(&(*pair).qp_num);
    destroyed((*pair).context.cast(), pair.cast::<Pair>())
}

unsafe extern "C" fn wc_status_str(status: c_int) -> *const c_char {
    let text = match status {
        WC_WR_FLUSH_ERR => c"Work Request Flushed Error",
        WC_REM_ACCESS_ERR => c"remote access error",
        WC_RETRY_EXC_ERR => c"transport retry counter exceeded",
        _ => c"success",
    };
    text.as_ptr()
}

unsafe extern "C" fn poll_cq(queue: *mut IbvCq, most: c_int, out: *mut Wc) -> c_int {
    state((*queue).context.cast()).polls.fetch_add(1, SeqCst);
    let mut completions = (*queue.cast::<Queue>()).completions.lock();
    let count = completions.len().min(most as usize);
    for (i, completion) in completions.drain(..count).enumerate() {
        *out.add(i) = completion;
    }
    count as c_int
}

unsafe extern "C" fn req_notify_cq(queue: *mut IbvCq, _solicited: c_int) -> c_int {
    (*queue.cast::<Queue>()).is_armed.store(true, SeqCst);
    0
}

unsafe extern "C" fn post_send(pair: *mut IbvQp, request: *mut SendWr, _bad: *mut *mut SendWr) -> c_int {
    let (pair, request) = (&*pair.cast::<Pair>(), &*request);
    let context = &*pair.known.context.cast::<Context>();
    if pair.state.load(SeqCst) == sys::QPS_ERR {
        (*pair.queue).complete(request.wr_id, WC_WR_FLUSH_ERR);
        return 0;
    }
    if context.state.swallows.load(SeqCst) || context.answer() != 0 {
        pair.swallowed.lock().push(request.wr_id);
        return 0;
    }
    let (into, len) = ((*request.sg_list).addr, u64::from((*request.sg_list).length));
    let regions = REGIONS.lock();
    let covers = |key, device, access, start| {
        regions.get(&key).is_some_and(|r| {
            Some(r.device) == device
                && r.access & access != 0
                && r.range.start <= start
                && start + len <= r.range.end
        })
    };
    let (own, peer) = (Some(context.state.number), peer_device(pair.known.qp_num));
    let is_allowed = covers(request.rkey, peer, sys::ACCESS_REMOTE_READ, request.remote_addr)
        && covers((*request.sg_list).lkey, own, sys::ACCESS_LOCAL_WRITE, into);
    let is_deaf = context.state.is_deaf.load(SeqCst) || peer.is_none();
    if is_deaf || !is_allowed {
        pair.state.store(sys::QPS_ERR, SeqCst);
        let status = if is_deaf {
            WC_RETRY_EXC_ERR
        } else {
            WC_REM_ACCESS_ERR
        };
        (*pair.queue).complete(request.wr_id, status);
        return 0;
    }
    std::ptr::copy(request.remote_addr as *const u8, into as *mut u8, len as usize);
    drop(regions);
    context.state.usage.lock().bytes_read += len;
    *(into as *mut u8) ^= u8::from(context.state.damages.load(SeqCst));
    if request.send_flags & sys::SEND_SIGNALED != 0 {
        (*pair.queue).complete(request.wr_id, sys::WC_SUCCESS);
    }
    0
}

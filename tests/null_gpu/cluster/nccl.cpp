// An NCCL that moves bytes between the workers of one machine, through files. It opens no socket.
//
// A group of calls is one task on its stream. That posts the inputs, waits for those of its peers, and then writes the
// outputs. As over NVLink, a task whose peer has died waits forever, unless its communicator is aborted.
//
// Like NCCL, it connects a ring, a tree or a peer at the first use, and blocks the host until the partners do so too.
// It also refuses any call on a communicator that has failed. A test can make a call fail on one rank, or kill a rank.

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <fstream>
#include <map>
#include <set>
#include <sstream>
#include <utility>
#include <vector>

#include "streams.h"

using std::string, std::to_string, std::vector;

namespace {

// The values are those of nccl.h.
enum Result : int { SUCCESS = 0, INVALID_USAGE = 5, REMOTE_ERROR = 6 };
enum Reduction { SUM = 0, MAX = 2, MIN = 3 };
enum Type { INT8, UINT8, INT32, UINT32, INT64, UINT64, FLOAT16, FLOAT32, FLOAT64, BFLOAT16 };
constexpr size_t TYPE_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};

struct UniqueId {
    char name[128];
};

struct Communicator {
    string name;
    int rank;
    int size;
    bool spans_nodes;
    std::set<std::pair<string, int>> connected;  // the name and the seat of each open Connection
    std::map<string, int> n_calls;  // by lane: the collectives, the splits, or the messages from one rank to another
    std::atomic<int> n_pending = 0;
    std::atomic<bool> is_aborted = false;
    std::atomic<Result> async_error = SUCCESS;  // After such an error, this rank's tasks never end.

    // Returns a name for the next call in a lane, which is the same on all ranks that take part in it.
    string next_key(const string& lane) { return name + ":" + lane + ":" + to_string(n_calls[lane]++); }
};

struct Call {
    string kind;
    const void* input;  // null if this rank contributes nothing
    void* output;       // null if it receives nothing
    size_t count;
    Type type;
    Communicator* communicator;
    cudaStream_t stream;
    Reduction reduction = SUM;
    int peer = -1;  // the root, or the other end of a message
    string key;

    // The ranks that take part have seats. Those of a message are 0 for the sender, and 1 for the receiver.
    bool is_message() const { return kind == "send" || kind == "receive"; }
    bool is_all_reduce() const { return kind == "reduce" && peer < 0; }
    int n_seats() const { return is_message() ? 2 : communicator->size; }
    int seat() const { return is_message() ? kind == "receive" : communicator->rank; }

    size_t input_bytes() const { return input ? count * TYPE_BYTES[type] : 0; }
    size_t output_bytes() const { return output ? count * TYPE_BYTES[type] * (kind == "gather" ? n_seats() : 1) : 0; }
};

thread_local int group_depth = 0;
thread_local vector<Call> grouped_calls;
thread_local Result group_error = SUCCESS;  // One refused call fails its whole group.
thread_local bool is_interruptible = false;  // whether the program can go on while this thread is blocked

// Between nodes, an all-reduce of this many bytes uses a tree. These are NCCL 2.30.7's limits on the paper's nodes.
size_t min_tree_bytes = 0;
size_t max_tree_bytes = 32767;

// --- Failures ---

std::atomic<Result> next_result = SUCCESS;       // of the next call that creates a communicator or launches a group
std::atomic<Result> next_async_error = SUCCESS;  // of the communicator that launches the next group
std::atomic<const char*> last_error = "";

Result fail(Result result, const char* reason) {
    last_error = reason;
    return result;
}

// A test breaks the network, and with it all communicators, by creating this file.
Result find_error(const Communicator* communicator) {
    bool is_network_broken = access(shared_path("network-is-broken").c_str(), F_OK) == 0;
    return is_network_broken ? REMOTE_ERROR : communicator->async_error.load();
}

// --- The wire: one file for each call and seat ---

string wire_path(const string& key, int seat) { return shared_path("wire/" + key + "." + to_string(seat)); }

void post(const string& key, int seat, const string& bytes) {
    string path = wire_path(key, seat);
    std::ofstream(path + "~") << bytes;
    rename((path + "~").c_str(), path.c_str());
}

bool have_all_posted(const string& key, int n_seats, int exempt_seat = -1) {
    for (int seat = 0; seat < n_seats; seat++) {
        if (seat != exempt_seat && access(wire_path(key, seat).c_str(), F_OK)) return false;
    }
    return true;
}

string fetch(const string& key, int seat) {
    std::ostringstream bytes;
    bytes << std::ifstream(wire_path(key, seat)).rdbuf();
    return bytes.str();
}

// --- Communicators ---

// Returns every rank's value, and blocks the host until all have called it.
vector<string> meet(const string& key, int rank, int size, const string& value) {
    trace("nccl 0 " + key + "," + to_string(size) + ",meet");
    post(key, rank, value);
    block([&] { return have_all_posted(key, size); });

    vector<string> values;
    for (int seat = 0; seat < size; seat++) values.push_back(fetch(key, seat));
    return values;
}

// Like NCCL, this refuses two ranks on one GPU.
Result create(Communicator** communicator, const string& name, int rank, int size) {
    if (Result result = next_result.exchange(SUCCESS)) return result;

    int device;
    cudaGetDevice(&device);
    cudaDeviceProp properties;
    cudaGetDeviceProperties(&properties, device);

    string node = getenv("NCCL_HOSTID") + string(":");
    vector<string> gpus = meet(name + ":create", rank, size, node + to_string(properties.uuid.bytes[0]));
    if (std::set(gpus.begin(), gpus.end()).size() < gpus.size()) return fail(INVALID_USAGE, "two ranks share a GPU");

    bool spans_nodes = std::ranges::any_of(gpus, [&](const string& gpu) { return !gpu.starts_with(node); });
    *communicator = new Communicator{name, rank, size, spans_nodes};
    return SUCCESS;
}

// --- Connections ---

struct Connection {
    string name;  // "ring", "tree", or the lane of a message
    int n_seats;
    int seat;
};

string name_lane(int sender, int receiver) { return to_string(sender) + ">" + to_string(receiver); }

Connection connect_to(int peer, int rank) { return {name_lane(rank, peer), 2, 0}; }
Connection connect_from(int peer, int rank) { return {name_lane(peer, rank), 2, 1}; }

vector<Connection> list_connections(const Call& call) {
    int rank = call.communicator->rank;
    int size = call.communicator->size;

    if (size == 1) return {};
    if (call.kind == "send") return {connect_to(call.peer, rank)};
    if (call.kind == "receive") return {connect_from(call.peer, rank)};

    if (call.kind == "all_to_all") {
        vector<Connection> connections;
        for (int peer = 0; peer < size; peer++) {
            if (peer != rank) connections.insert(connections.end(), {connect_to(peer, rank), connect_from(peer, rank)});
        }
        return connections;
    }

    bool suits_tree = min_tree_bytes <= call.input_bytes() && call.input_bytes() <= max_tree_bytes;
    bool uses_tree = call.is_all_reduce() && call.communicator->spans_nodes && suits_tree;
    return {{uses_tree ? "tree" : "ring", size, rank}};
}

// Opens all connections that a group of calls is the first to use, and blocks the host until the partners have too.
void connect(const vector<Call>& calls) {
    Communicator* communicator = calls[0].communicator;

    std::map<string, int> n_seats_by_key;
    for (const Call& call : calls) {
        for (auto& [name, n_seats, seat] : list_connections(call)) {
            bool is_new = communicator->connected.emplace(name, seat).second;
            if (!is_new) continue;

            string key = communicator->name + ":connect:" + name;
            trace("connect " + name + (is_interruptible ? " interruptible" : " blocking"));
            post(key, seat, "");
            n_seats_by_key[key] = n_seats;
        }
    }

    for (auto& [key, n_seats] : n_seats_by_key) {
        block([&] { return communicator->is_aborted || have_all_posted(key, n_seats); });
    }
}

// --- Calls ---

template <class T>
void reduce_as(string& total, const string& other, Reduction reduction) {
    T* a = (T*)total.data();
    const T* b = (const T*)other.data();
    for (size_t i = 0; i < std::min(total.size(), other.size()) / sizeof(T); i++) {
        switch (reduction) {
            case SUM: a[i] += b[i]; break;
            case MAX: a[i] = std::max(a[i], b[i]); break;
            case MIN: a[i] = std::min(a[i], b[i]); break;
            default: abort();
        }
    }
}

void reduce(string& total, const string& other, const Call& call) {
    switch (call.type) {
        case UINT8: return reduce_as<uint8_t>(total, other, call.reduction);
        case INT32: return reduce_as<int32_t>(total, other, call.reduction);
        case INT64: return reduce_as<int64_t>(total, other, call.reduction);
        case FLOAT32: return reduce_as<float>(total, other, call.reduction);
        case FLOAT64: return reduce_as<double>(total, other, call.reduction);
        default: abort();  // No test reduces another type.
    }
}

void deliver(const Call& call) {
    if (!call.output) return;

    if (call.kind == "all_to_all") {
        size_t shard_bytes = call.output_bytes() / call.n_seats();
        for (int seat = 0; seat < call.n_seats(); seat++) {
            fetch(call.key, seat).copy((char*)call.output + seat * shard_bytes, shard_bytes, call.seat() * shard_bytes);
        }
        return;
    }

    string result = fetch(call.key, call.kind == "broadcast" ? call.peer : 0);
    for (int seat = 1; seat < call.n_seats(); seat++) {
        if (call.kind == "gather") result += fetch(call.key, seat);
        if (call.kind == "reduce") reduce(result, fetch(call.key, seat), call);
    }
    memcpy(call.output, result.data(), std::min(result.size(), call.output_bytes()));
}

// Returns a call in the notation of the trace: its key, its number of ranks, and all on which these must agree.
string describe(const Call& call) {
    string text = call.key + "," + to_string(call.n_seats()) + "," + to_string(call.count) + "x" + to_string(call.type);
    if (call.is_message()) return text;
    return text + "/" + call.kind + "/" + to_string(call.reduction) + "/" + to_string(call.peer);
}

void launch(vector<Call> calls) {
    Communicator* communicator = calls[0].communicator;
    cudaStream_t stream = calls[0].stream;

    string descriptions;
    string accesses;
    for (const Call& call : calls) {
        if (call.communicator != communicator || call.stream != stream) abort();  // No test mixes them in a group.
        descriptions += describe(call) + ";";
        accesses += name_access('r', call.input, call.input_bytes());
        accesses += name_access('w', call.output, call.output_bytes());
    }
    trace("nccl " + name_stream(stream) + " " + descriptions + accesses);

    communicator->n_pending++;
    enqueue(stream, [=, has_posted = false]() mutable {
        if (!communicator->is_aborted) {
            if (communicator->async_error) return false;
            if (!std::exchange(has_posted, true)) {
                for (auto& call : calls) post(call.key, call.seat(), string((char*)call.input, call.input_bytes()));
            }
            for (auto& call : calls) {
                if (!have_all_posted(call.key, call.n_seats())) return false;
            }
            std::ranges::for_each(calls, deliver);
        }
        communicator->n_pending--;
        return true;
    });
}

// --- Killing a worker ---

size_t fatal_call = 0;  // the number of the distinct call before which this worker dies, or 0
std::set<string> distinct_calls;

// Returns what tells a group of calls from others: its communicator, and each call's kind, size, type and peer.
string identify(const vector<Call>& calls) {
    string text = calls[0].communicator->name;
    for (const Call& call : calls) {
        text += " " + call.kind + " " + to_string(call.count) + "x" + to_string(call.type);
        text += " with " + to_string(call.peer);
    }
    return text;
}

// The worker dies only once its partners' GPUs are in the call, so that they cannot avoid it.
void die_if_fatal(const vector<Call>& calls) {
    if (!fatal_call) return;

    distinct_calls.insert(identify(calls));
    if (distinct_calls.size() < fatal_call) return;

    const Call& call = calls[0];
    block([&] { return have_all_posted(call.key, call.n_seats(), call.seat()); });
    fprintf(stderr, "killed before %s\n", identify(calls).c_str());
    _exit(137);
}

// --- Groups of calls ---

Result launch_unless_in_group() {
    if (group_depth) return SUCCESS;

    vector<Call> calls = std::exchange(grouped_calls, {});
    if (Result error = std::exchange(group_error, SUCCESS)) return error;
    if (calls.empty()) return SUCCESS;

    if (Result result = next_result.exchange(SUCCESS)) return result;
    if (Result error = next_async_error.exchange(SUCCESS)) calls[0].communicator->async_error = error;
    die_if_fatal(calls);

    connect(calls);
    launch(calls);
    return SUCCESS;
}

Result add(Call call) {
    if (Result error = find_error(call.communicator)) {
        if (group_depth) group_error = error;
        return error;
    }

    string lane = "all";
    if (call.kind == "send") lane = name_lane(call.communicator->rank, call.peer);
    if (call.kind == "receive") lane = name_lane(call.peer, call.communicator->rank);

    call.key = call.communicator->next_key(lane);
    grouped_calls.push_back(call);
    return launch_unless_in_group();
}

}  // namespace

extern "C" {

// --- For tests ---

void null_gpu_mark_interruptible() { is_interruptible = true; }

void null_gpu_use_tree_for(size_t min_bytes, size_t max_bytes) {
    min_tree_bytes = min_bytes;
    max_tree_bytes = max_bytes;
}

// Makes this rank's next call return an error, or else its work stop with one, as when a thread of NCCL fails.
void null_gpu_fail_nccl(Result result, const char* reason, bool is_async) {
    (is_async ? next_async_error : next_result) = fail(result, strdup(reason));
}

void null_gpu_crash_before_distinct_call(int n) { fatal_call = n; }

// --- NCCL's functions ---

Result ncclGetUniqueId(UniqueId* id) {
    static std::atomic<int> n_ids = 0;
    *id = {};
    snprintf(id->name, sizeof id->name, "%d-%d", getpid(), n_ids++);
    return SUCCESS;
}

Result ncclCommInitRankConfig(Communicator** communicator, int size, UniqueId id, int rank, void*) {
    return create(communicator, id.name, rank, size);
}

// The ranks of one color form a communicator, in the order of their keys. Those with a negative color get none.
Result ncclCommSplit(Communicator* parent, int color, int key, Communicator** communicator, void*) {
    if (Result error = find_error(parent)) return error;

    string name = parent->next_key("split");
    vector<string> wishes = meet(name, parent->rank, parent->size, to_string(color) + " " + to_string(key));

    int rank = 0;
    int size = 0;
    for (int other = 0; other < parent->size; other++) {
        int other_color, other_key;
        std::istringstream(wishes[other]) >> other_color >> other_key;
        if (other_color != color) continue;

        size++;
        rank += std::pair(other_key, other) < std::pair(key, parent->rank);
    }

    *communicator = nullptr;
    return color < 0 ? SUCCESS : create(communicator, name + ":" + to_string(color), rank, size);
}

Result ncclCommFinalize(Communicator* communicator) {
    if (communicator) block([=] { return !communicator->n_pending; });
    return SUCCESS;
}

Result ncclCommDestroy(Communicator* c) {
    ncclCommFinalize(c);
    if (c) meet(c->next_key("destroy"), c->rank, c->size, "");
    return SUCCESS;
}

Result ncclCommAbort(Communicator* communicator) {
    if (communicator) communicator->is_aborted = true;
    return SUCCESS;
}

Result ncclCommCount(Communicator* communicator, int* size) {
    *size = communicator->size;
    return SUCCESS;
}

Result ncclCommUserRank(Communicator* communicator, int* rank) {
    *rank = communicator->rank;
    return SUCCESS;
}

Result ncclCommGetAsyncError(Communicator* communicator, Result* error) {
    *error = find_error(communicator);
    return SUCCESS;
}

const char* ncclGetLastError(Communicator*) { return last_error; }

Result ncclGroupStart() {
    group_depth++;
    return SUCCESS;
}

Result ncclGroupEnd() {
    group_depth--;
    return launch_unless_in_group();
}

Result ncclAllReduce(void* in, void* out, size_t n, Type type, Reduction op, Communicator* c, cudaStream_t stream) {
    return add({"reduce", in, out, n, type, c, stream, op});
}

Result ncclReduce(
    void* in, void* out, size_t n, Type type, Reduction op, int root, Communicator* c, cudaStream_t stream) {
    return add({"reduce", in, c->rank == root ? out : nullptr, n, type, c, stream, op, root});
}

Result ncclBroadcast(void* in, void* out, size_t n, Type type, int root, Communicator* c, cudaStream_t stream) {
    if (c->rank != root) return add({"broadcast", nullptr, out, n, type, c, stream, SUM, root});
    return add({"broadcast", in, in == out ? nullptr : out, n, type, c, stream, SUM, root});
}

Result ncclBcast(void* x, size_t n, Type type, int root, Communicator* c, cudaStream_t stream) {
    return ncclBroadcast(x, x, n, type, root, c, stream);
}

Result ncclAllGather(void* in, void* out, size_t n, Type type, Communicator* c, cudaStream_t stream) {
    return add({"gather", in, out, n, type, c, stream});
}

Result ncclAlltoAll(void* in, void* out, size_t n_per_rank, Type type, Communicator* c, cudaStream_t stream) {
    return add({"all_to_all", in, out, n_per_rank * c->size, type, c, stream});
}

Result ncclSend(void* in, size_t n, Type type, int peer, Communicator* c, cudaStream_t stream) {
    return add({"send", in, nullptr, n, type, c, stream, SUM, peer});
}

Result ncclRecv(void* out, size_t n, Type type, int peer, Communicator* c, cudaStream_t stream) {
    return add({"receive", nullptr, out, n, type, c, stream, SUM, peer});
}

}  // extern "C"

// An NCCL that moves bytes between the workers of one machine, through files. It opens no socket.
//
// A group of calls is one task on its stream. That posts the inputs, waits for those of its peers, and then writes the
// outputs. As over NVLink, a task whose peer has died waits forever, unless its communicator is aborted.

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
enum Result { SUCCESS = 0, INVALID_USAGE = 5, REMOTE_ERROR = 6 };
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
    std::map<string, int> n_calls;  // by lane: the collectives, the splits, or the messages from one rank to another
    std::atomic<int> n_pending = 0;
    std::atomic<bool> is_aborted = false;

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
    int n_seats() const { return is_message() ? 2 : communicator->size; }
    int seat() const { return is_message() ? kind == "receive" : communicator->rank; }

    size_t input_bytes() const { return input ? count * TYPE_BYTES[type] : 0; }
    size_t output_bytes() const { return output ? count * TYPE_BYTES[type] * (kind == "gather" ? n_seats() : 1) : 0; }
};

thread_local int group_depth = 0;
thread_local vector<Call> grouped_calls;

// --- The wire: one file for each call and seat ---

string wire_path(const string& key, int seat) { return shared_path("wire/" + key + "." + to_string(seat)); }

void post(const string& key, int seat, const string& bytes) {
    string path = wire_path(key, seat);
    std::ofstream(path + "~") << bytes;
    rename((path + "~").c_str(), path.c_str());
}

bool have_all_posted(const string& key, int n_seats) {
    for (int seat = 0; seat < n_seats; seat++) {
        if (access(wire_path(key, seat).c_str(), F_OK)) return false;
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
    int device;
    cudaGetDevice(&device);
    cudaDeviceProp properties;
    cudaGetDeviceProperties(&properties, device);

    string gpu = getenv("NCCL_HOSTID") + (":" + to_string(properties.uuid.bytes[0]));
    vector<string> gpus = meet(name + ":create", rank, size, gpu);
    if (std::set(gpus.begin(), gpus.end()).size() < gpus.size()) return INVALID_USAGE;

    *communicator = new Communicator{name, rank, size};
    return SUCCESS;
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

Result launch_unless_in_group() {
    if (!group_depth && !grouped_calls.empty()) launch(std::exchange(grouped_calls, {}));
    return SUCCESS;
}

Result add(Call call) {
    string rank = to_string(call.communicator->rank);
    string peer = to_string(call.peer);

    string lane = "all";
    if (call.kind == "send") lane = rank + ">" + peer;
    if (call.kind == "receive") lane = peer + ">" + rank;

    call.key = call.communicator->next_key(lane);
    grouped_calls.push_back(call);
    return launch_unless_in_group();
}

}  // namespace

extern "C" {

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

// A test breaks the network by creating this file.
Result ncclCommGetAsyncError(Communicator*, Result* error) {
    *error = access(shared_path("network-is-broken").c_str(), F_OK) ? SUCCESS : REMOTE_ERROR;
    return SUCCESS;
}

const char* ncclGetLastError(Communicator*) { return "two ranks have the same GPU"; }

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

// A GPU that computes nothing. This library replaces the CUDA runtime, the driver, cuBLAS and NCCL below torch's CUDA
// build. driver.py builds it, and makes every function that is missing here return success.
//
// CUDA_VISIBLE_DEVICES lists the GPUs, of which a process may use one. Device memory is host memory that is mapped, but
// never touched, and each process counts only its own. These environment variables are read on every use:
//     NULL_GPU_SM       the compute capability, which selects one of CARDS
//     NULL_GPU_GIB      the size of its memory
//     NULL_GPU_COPIES   If it is set, copies move data. Otherwise everything on the GPU reads as zero.

#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sys/mman.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <string>
#include <utility>

namespace {

struct Card {
    int sm;
    const char* name;
    int n_multiprocessors;
    int threads_per_multiprocessor;
    int shared_bytes;  // the most that a block can ask for
};

constexpr Card CARDS[] = {
    {75, "Tesla T4", 40, 1024, 64 << 10},
    {80, "NVIDIA A100-SXM4-40GB", 108, 2048, 163 << 10},
    {89, "NVIDIA GeForce RTX 4090", 128, 1536, 99 << 10},
};
constexpr size_t CONTEXT_BYTES = 1 << 29;  // an assumption
constexpr int DRIVER_VERSION = 13020;
constexpr int MAX_GRID_YZ = 65535;

using Blocks = std::map<char*, size_t>;

struct State {
    std::recursive_mutex mutex;
    std::map<const void*, const char*> kernel_names;
    std::map<std::string, size_t> counts;  // see take_counts() in driver.py
    size_t n_launches = 0;                 // see take_launches() in driver.py
    Blocks device_blocks;
    Blocks pinned_blocks;
    size_t used_bytes = CONTEXT_BYTES;
    void (*on_wait)() = nullptr;
};

thread_local int current_device = 0;

// Other libraries call this one before its constructors have run, and after its destructors.
State& state() {
    static auto* state = new State;
    return *state;
}

double setting(const char* name, double fallback) {
    const char* value = getenv(name);
    return value ? atof(value) : fallback;
}

const Card& card() {
    for (const Card& card : CARDS) {
        if (card.sm == setting("NULL_GPU_SM", 89)) return card;
    }
    abort();
}

// Returns the number that a visible GPU has on its node.
int physical_number(int device) {
    const char* entry = getenv("CUDA_VISIBLE_DEVICES");
    for (; entry && device > 0; device--) entry = strchr(entry, ',') + 1;
    return entry ? atoi(entry) : 0;
}

size_t total_bytes() { return setting("NULL_GPU_GIB", 24) * (1 << 30); }
size_t free_bytes() { return total_bytes() - std::min(total_bytes(), state().used_bytes); }

int attribute(int which) {
    switch (which) {
        case cudaDevAttrMaxThreadsPerBlock:
        case cudaDevAttrMaxBlockDimX:
        case cudaDevAttrMaxBlockDimY: return 1024;
        case cudaDevAttrMaxBlockDimZ: return 64;
        case cudaDevAttrMaxGridDimX: return INT32_MAX;
        case cudaDevAttrMaxGridDimY:
        case cudaDevAttrMaxGridDimZ: return MAX_GRID_YZ;
        case cudaDevAttrWarpSize: return 32;
        case cudaDevAttrMaxRegistersPerBlock:
        case cudaDevAttrMaxRegistersPerMultiprocessor: return 1 << 16;
        case cudaDevAttrClockRate: return 2'520'000;
        case cudaDevAttrMemoryClockRate: return 10'501'000;
        case cudaDevAttrGlobalMemoryBusWidth: return 384;
        case cudaDevAttrL2CacheSize: return 1 << 22;
        case cudaDevAttrMultiProcessorCount: return card().n_multiprocessors;
        case cudaDevAttrMaxThreadsPerMultiProcessor: return card().threads_per_multiprocessor;
        case cudaDevAttrMaxBlocksPerMultiprocessor: return 16;
        case cudaDevAttrComputeCapabilityMajor: return card().sm / 10;
        case cudaDevAttrComputeCapabilityMinor: return card().sm % 10;
        case cudaDevAttrMaxSharedMemoryPerBlock: return 48 << 10;
        case cudaDevAttrMaxSharedMemoryPerBlockOptin: return card().shared_bytes;
        case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return card().shared_bytes + 1024;
        default: return 0;
    }
}

// Converts to the status code for success of any of the libraries.
struct Success {
    template <class Status>
    operator Status() const { return Status{}; }
};

// Stores the result of a call.
template <class Result, class Value>
Success answer(Result* result, Value value) {
    *result = (Result)value;
    return {};
}

void* new_handle() { return new double; }  // An event stores its time there.

Success count(const std::string& what, size_t n = 1) {
    std::lock_guard lock(state().mutex);
    state().counts[what] += n;
    return {};
}

// Notes one piece of work that the host has put into a stream.
Success enqueue() {
    std::lock_guard lock(state().mutex);
    state().n_launches++;
    return {};
}

Success wait() {
    if (state().on_wait) state().on_wait();
    return {};
}

void name_kernel(const void* kernel, const char* name) {
    std::lock_guard lock(state().mutex);
    state().kernel_names[kernel] = name;
}

Success launch(const void* kernel) {
    std::lock_guard lock(state().mutex);
    const char* name = state().kernel_names[kernel];
    enqueue();
    return count(name ? name : "unnamed");
}

char* allocate(Blocks& blocks, size_t n_bytes) {
    std::lock_guard lock(state().mutex);
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    char* start = (char*)mmap(nullptr, n_bytes + 1, PROT_READ | PROT_WRITE, flags, -1, 0);
    madvise(start, n_bytes, MADV_HUGEPAGE);  // A checkpoint fills gigabytes of pinned memory.
    blocks[start] = n_bytes;
    return start;
}

bool contains(const Blocks& blocks, const void* pointer) {
    std::lock_guard lock(state().mutex);
    auto next = blocks.upper_bound((char*)pointer);
    if (next == blocks.begin()) return false;

    auto [start, n_bytes] = *std::prev(next);
    return pointer < start + n_bytes;
}

cudaMemoryType memory_type(const void* pointer) {
    if (contains(state().device_blocks, pointer)) return cudaMemoryTypeDevice;
    if (contains(state().pinned_blocks, pointer)) return cudaMemoryTypeHost;
    return cudaMemoryTypeUnregistered;
}

double now_ms() {
    return std::chrono::duration<double, std::milli>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

}  // namespace

extern "C" {

// Returns the counts since the last call, as lines of a name and a number.
const char* null_gpu_take_counts() {
    std::lock_guard lock(state().mutex);
    static std::string text;
    text.clear();
    for (auto& [what, n] : state().counts) text += what + " " + std::to_string(n) + "\n";
    state().counts.clear();
    return text.c_str();
}

size_t null_gpu_take_launches() {
    std::lock_guard lock(state().mutex);
    return std::exchange(state().n_launches, 0);
}

// Registers a function that a thread calls whenever it would wait for the GPU.
void null_gpu_on_wait(void (*callback)()) { state().on_wait = callback; }

// --- The device ---

cudaError_t cudaGetDeviceCount(int* n) {
    const char* variable = getenv("CUDA_VISIBLE_DEVICES");
    std::string visible = variable ? variable : "0";
    *n = visible.empty() ? 0 : 1 + std::count(visible.begin(), visible.end(), ',');
    return *n ? cudaSuccess : cudaErrorNoDevice;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int device) {
    *p = {};
    p->uuid.bytes[0] = physical_number(device);
    strcpy(p->name, card().name);
    p->totalGlobalMem = total_bytes();
    p->major = attribute(cudaDevAttrComputeCapabilityMajor);
    p->minor = attribute(cudaDevAttrComputeCapabilityMinor);
    p->multiProcessorCount = attribute(cudaDevAttrMultiProcessorCount);
    p->warpSize = attribute(cudaDevAttrWarpSize);
    p->maxThreadsPerBlock = attribute(cudaDevAttrMaxThreadsPerBlock);
    p->maxThreadsPerMultiProcessor = attribute(cudaDevAttrMaxThreadsPerMultiProcessor);
    p->maxBlocksPerMultiProcessor = attribute(cudaDevAttrMaxBlocksPerMultiprocessor);
    p->regsPerBlock = attribute(cudaDevAttrMaxRegistersPerBlock);
    p->regsPerMultiprocessor = attribute(cudaDevAttrMaxRegistersPerMultiprocessor);
    p->l2CacheSize = attribute(cudaDevAttrL2CacheSize);
    p->memoryBusWidth = attribute(cudaDevAttrGlobalMemoryBusWidth);
    p->sharedMemPerBlock = attribute(cudaDevAttrMaxSharedMemoryPerBlock);
    p->sharedMemPerBlockOptin = attribute(cudaDevAttrMaxSharedMemoryPerBlockOptin);
    p->sharedMemPerMultiprocessor = attribute(cudaDevAttrMaxSharedMemoryPerMultiprocessor);
    for (int axis = 0; axis < 3; axis++) {
        p->maxThreadsDim[axis] = attribute(cudaDevAttrMaxBlockDimX + axis);
        p->maxGridSize[axis] = attribute(cudaDevAttrMaxGridDimX + axis);
    }
    return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) { return answer(&current_device, device); }
cudaError_t cudaGetDevice(int* device) { return answer(device, current_device); }
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr which, int) { return answer(value, attribute(which)); }
CUresult cuDeviceGet(CUdevice* device, int) { return answer(device, 0); }
CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute which, int) { return answer(value, attribute(which)); }
CUresult cuCtxGetDevice(CUdevice* device) { return answer(device, 0); }
CUresult cuCtxGetCurrent(CUcontext* context) { return answer(context, &state()); }

CUresult cuDevicePrimaryCtxGetState(CUdevice, unsigned* flags, int* is_active) {
    *flags = 0;
    return answer(is_active, true);
}

// --- The libraries ---

cudaError_t cudaRuntimeGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaDriverGetVersion(int* version) { return answer(version, DRIVER_VERSION); }
CUresult cuDriverGetVersion(int* version) { return answer(version, DRIVER_VERSION); }

const char* cudaGetErrorName(cudaError_t) { return "null GPU"; }
const char* cudaGetErrorString(cudaError_t e) { return e == cudaErrorMemoryAllocation ? "out of memory" : "null GPU"; }
CUresult cuGetErrorString(CUresult, const char** text) { return answer(text, "null GPU"); }

cudaError_t cudaGetDriverEntryPointByVersion(
    const char* name, void** function, unsigned, unsigned long long, cudaDriverEntryPointQueryResult* status) {
    if (status) *status = cudaDriverEntryPointSuccess;
    return answer(function, dlsym(RTLD_DEFAULT, name));
}

// These two turn away the libraries that have a runtime of their own, such as cuDNN.
CUresult cuGetExportTable(const void**, const CUuuid*) { return CUDA_ERROR_NOT_SUPPORTED; }

CUresult cuGetProcAddress(const char*, void** function, int, cuuint64_t, CUdriverProcAddressQueryResult*) {
    *function = nullptr;
    return CUDA_ERROR_NOT_FOUND;
}

int cublasCreate_v2(void** handle) { return answer(handle, new_handle()); }

int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* n_algorithms) {
    return answer(n_algorithms, 1);
}

int cublasLtMatmul() { return enqueue(); }
int cublasGemmEx() { return enqueue(); }
int cublasGemmStridedBatchedEx() { return enqueue(); }
int cublasSgemm_v2() { return enqueue(); }
int cublasSgemmStridedBatched() { return enqueue(); }

// NCCL connects to nobody, and sends nothing. A communicator holds only its size, by which torch divides.
int ncclCommInitRankConfig(int** communicator, int size) {
    count("nccl_starts");
    return answer(communicator, new int(size));
}

int ncclAllReduce(void*, void*, size_t n_elements, int, int, int*, int* stream_priority) {
    if (stream_priority && *stream_priority < 0) count("high_priority_all_reduces");
    enqueue();
    return count("all_reduce_" + std::to_string(n_elements));
}

int ncclSend() { return enqueue(); }
int ncclRecv() { return enqueue(); }
int ncclBcast() { return enqueue(); }
int ncclBroadcast() { return enqueue(); }
int ncclReduce() { return enqueue(); }
int ncclAllGather() { return enqueue(); }
int ncclReduceScatter() { return enqueue(); }

// The size of the part is unknown without the other ranks, so it gets that of the whole.
int ncclCommSplit(int* whole, int, int, int** part) { return answer(part, new int(*whole)); }
int ncclCommCount(int* communicator, int* size) { return answer(size, *communicator); }
int ncclCommGetAsyncError(void*, int* error) { return answer(error, 0); }

// --- Memory ---

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
    *free = free_bytes();
    return answer(total, total_bytes());
}

cudaError_t cudaMalloc(void** pointer, size_t n_bytes) {
    std::lock_guard lock(state().mutex);
    if (n_bytes > free_bytes()) return cudaErrorMemoryAllocation;

    state().used_bytes += n_bytes;
    return answer(pointer, allocate(state().device_blocks, n_bytes));
}

cudaError_t cudaFree(void* pointer) {
    std::lock_guard lock(state().mutex);
    if (auto block = state().device_blocks.extract((char*)pointer)) {
        munmap(pointer, block.mapped() + 1);
        state().used_bytes -= block.mapped();
    }
    return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** pointer, size_t n_bytes, unsigned) {
    return answer(pointer, allocate(state().pinned_blocks, n_bytes));
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
    *attributes = {};
    return answer(&attributes->type, memory_type(pointer));
}

// Triton asks for the device pointer of each argument, and so refuses a tensor of the CPU.
CUresult cuPointerGetAttribute(void* device_pointer, CUpointer_attribute, CUdeviceptr pointer) {
    if (memory_type((void*)pointer) == cudaMemoryTypeUnregistered) return CUDA_ERROR_INVALID_VALUE;
    return answer((CUdeviceptr*)device_pointer, pointer);
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t n_bytes, cudaMemcpyKind kind, cudaStream_t) {
    bool is_download = kind == cudaMemcpyDeviceToHost;
    if (is_download) count("downloaded_bytes", n_bytes);
    if (is_download && memory_type(to) != cudaMemoryTypeHost) wait();  // Only pinned memory is filled asynchronously.

    if (getenv("NULL_GPU_COPIES")) {
        memmove(to, from, n_bytes);
    } else if (is_download) {
        memset(to, 0, n_bytes);
    }
    return enqueue();
}

cudaError_t cudaMemsetAsync(void*, int, size_t, cudaStream_t) { return enqueue(); }

cudaError_t cudaMemcpy(void* to, const void* from, size_t n_bytes, cudaMemcpyKind kind) {
    cudaMemcpyAsync(to, from, n_bytes, kind);
    return wait();
}

// --- Streams and events. All work is complete as soon as it is queued. ---

cudaError_t cudaDeviceSynchronize() { return wait(); }
cudaError_t cudaStreamSynchronize(cudaStream_t) { return wait(); }
cudaError_t cudaEventSynchronize(cudaEvent_t) { return wait(); }

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
    *lowest = 0;
    return answer(highest, -5);
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
    return answer(stream, new int(priority));
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) { return answer(status, 0); }

cudaError_t cudaStreamGetCaptureInfo(
    cudaStream_t, cudaStreamCaptureStatus* status, unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
    const cudaGraphEdgeData**,
#endif
    size_t*) {
    return answer(status, 0);
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) { return answer(event, new_handle()); }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t) { return answer((double*)event, now_ms()); }

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
    return cudaEventRecord(event, stream);
}

// Autotuning repeats a kernel for a fixed time, so the extra 5 ms shorten it.
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
    return answer(ms, *(double*)end - *(double*)start + 5);
}

// --- torch's own kernels ---

void** __cudaRegisterFatBinary(void*) { return (void**)new_handle(); }
void __cudaRegisterFunction(void**, const char* kernel, char*, const char* name) { name_kernel(kernel, name); }
cudaError_t __cudaGetKernel(const void** handle, const void* kernel) { return answer(handle, kernel); }
cudaError_t __cudaLaunchKernel(const void* kernel) { return launch(kernel); }
cudaError_t cudaLaunchKernel(const void* kernel, dim3, dim3, void**, size_t, cudaStream_t) { return launch(kernel); }
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void* kernel, void**) { return launch(kernel); }

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
    *attributes = {};
    attributes->binaryVersion = card().sm == 89 ? 86 : card().sm;  // torch has no binaries of its own for Ada.
    attributes->ptxVersion = attributes->binaryVersion;
    attributes->maxThreadsPerBlock = 1024;
    attributes->numRegs = 32;
    return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* n_blocks, const void*, int, size_t, unsigned) {
    return answer(n_blocks, 2);
}

// --- Triton's kernels ---

CUresult cuModuleLoad(CUmodule* module, const char*) { return answer(module, new_handle()); }
CUresult cuModuleLoadData(CUmodule* module, const void*) { return answer(module, new_handle()); }

CUresult cuModuleGetFunction(CUfunction* kernel, CUmodule, const char* name) {
    *kernel = (CUfunction)new_handle();
    name_kernel(*kernel, strdup(name));
    return CUDA_SUCCESS;
}

CUresult cuFuncGetAttribute(int* value, CUfunction_attribute which, CUfunction) {
    if (which == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK) return answer(value, 1024);
    return answer(value, which == CU_FUNC_ATTRIBUTE_NUM_REGS ? 32 : 0);
}

CUresult cuLaunchKernel(
    CUfunction kernel, unsigned, unsigned grid_y, unsigned grid_z, unsigned, unsigned, unsigned, unsigned shared_bytes,
    CUstream, void**, void**) {
    if (grid_y > MAX_GRID_YZ || grid_z > MAX_GRID_YZ) return CUDA_ERROR_INVALID_VALUE;
    if (int(shared_bytes) > card().shared_bytes) return CUDA_ERROR_INVALID_VALUE;
    return launch(kernel);
}

CUresult cuLaunchKernelEx(const CUlaunchConfig*, CUfunction kernel, void**, void**) { return launch(kernel); }

}  // extern "C"

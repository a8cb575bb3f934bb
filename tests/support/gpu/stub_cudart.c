/* A stub of the parts of the CUDA runtime that torch uses besides kernels. It forwards to the driver stub (stub_cuda.c).

   Preloaded, it replaces the runtime that torch ships with. No kernel is launched: cpu_kernels.py replaces torch's
   operators, and any operator that it does not replace fails. */
#define _GNU_SOURCE
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

int cuDevicePrimaryCtxRetain(void **, int);
int cuCtxSetCurrent(void *);
int cuStreamCreate(void **, unsigned);
int cuStreamSynchronize(void *);
int cuStreamWaitEvent(void *, void *, unsigned);
int cuStreamBeginCapture(void *);
int cuStreamEndCapture(void *, void **);
int cuStreamIsCapturing(void *);
void *stub_captured(void *);
int cuGraphLaunch(void *, void *);
int cuEventCreate(void **, unsigned);
int cuEventRecord(void *, void *);
int cuEventQuery(void *);
int cuEventSynchronize(void *);
int cuEventElapsedTime(float *, void *, void *);
int cuMemAlloc_v2(unsigned long long *, size_t);
int cuMemFree_v2(unsigned long long);
int cuMemsetD8Async(unsigned long long, unsigned char, size_t, void *);
int cuMemHostRegister_v2(void *, size_t, unsigned);
int cuMemHostUnregister(void *);
int stub_synchronize(void);
int stub_capturing(void);
int stub_owns(unsigned long long, size_t);
int stub_pins(const void *);
void stub_room(size_t *, size_t *);

static __thread cudaError_t last;
static __thread int entered, relaxed;
static void *first_stream;

static cudaError_t ended(int error) {
    if (error) last = error;
    return error;
}
static void enter(void) {
    void *context;
    if (entered) return;
    cuDevicePrimaryCtxRetain(&context, 0);
    cuCtxSetCurrent(context);
    entered = 1;
}
void *stub_stream(void *stream) {
    enter();
    if (stream > (void *)2) return stream;
    if (!first_stream) cuStreamCreate(&first_stream, 1);
    return first_stream;
}
/* During a capture, no thread may synchronize the device, or allocate or free its memory. */
static int forbidden(void) { return stub_capturing() && !relaxed ? cudaErrorStreamCaptureUnsupported : 0; }

cudaError_t cudaGetDeviceCount(int *count) {
    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    *count = !visible || *visible;
    return *count ? 0 : cudaErrorNoDevice;
}
cudaError_t cudaGetDevice(int *device) { *device = 0; return 0; }
cudaError_t cudaSetDevice(int device) { enter(); return ended(device ? cudaErrorInvalidDevice : 0); }
cudaError_t cudaDriverGetVersion(int *version) { *version = CUDART_VERSION; return 0; }
cudaError_t cudaRuntimeGetVersion(int *version) { *version = CUDART_VERSION; return 0; }
cudaError_t cudaGetLastError(void) { cudaError_t found = last; last = 0; return found; }
cudaError_t cudaPeekAtLastError(void) { return last; }
const char *cudaGetErrorName(cudaError_t error) { static __thread char name[32]; snprintf(name, sizeof name, "error %d", error); return name; }
const char *cudaGetErrorString(cudaError_t error) {
    switch (error) {
    case cudaErrorStreamCaptureUnsupported: return "operation not permitted when stream is capturing";
    case cudaErrorMemoryAllocation: return "out of memory";
    case cudaErrorIllegalAddress: return "an illegal memory access was encountered";
    default: return cudaGetErrorName(error);
    }
}
cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *found, int device) {
    memset(found, 0, sizeof *found);
    strcpy(found->name, "absent");
    found->totalGlobalMem = 1UL << 34;
    found->major = 9;
    found->multiProcessorCount = 1;
    found->warpSize = 32;
    found->maxThreadsPerBlock = found->maxThreadsPerMultiProcessor = 1024;
    return ended(device ? cudaErrorInvalidDevice : 0);
}
cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
    (void)device;
    *value = attribute == cudaDevAttrComputeCapabilityMajor ? 9 : 0;
    return 0;
}
cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { *least = 0; *greatest = -5; return 0; }
cudaError_t cudaDeviceCanAccessPeer(int *can, int a, int b) { (void)a; (void)b; *can = 0; return 0; }
cudaError_t cudaDeviceSynchronize(void) { enter(); int no = forbidden(); return ended(no ? no : stub_synchronize()); }
cudaError_t cudaThreadExchangeStreamCaptureMode(enum cudaStreamCaptureMode *mode) {
    int before = relaxed;
    relaxed = *mode == cudaStreamCaptureModeRelaxed;
    *mode = before ? cudaStreamCaptureModeRelaxed : cudaStreamCaptureModeGlobal;
    return 0;
}
cudaError_t cudaMemGetInfo(size_t *left, size_t *total) { stub_room(left, total); return 0; }

cudaError_t cudaMalloc(void **found, size_t size) { enter(); int no = forbidden(); return ended(no ? no : cuMemAlloc_v2((void *)found, size)); }
cudaError_t cudaFree(void *address) { enter(); int no = forbidden(); return ended(no ? no : address ? cuMemFree_v2((unsigned long long)address) : 0); }
cudaError_t cudaHostAlloc(void **found, size_t size, unsigned flags) {
    (void)flags;
    enter();
    size = (size + 4095) / 4096 * 4096;
    return ended(posix_memalign(found, 4096, size) ? cudaErrorMemoryAllocation : cuMemHostRegister_v2(*found, size, 1));
}
cudaError_t cudaFreeHost(void *address) { cuMemHostUnregister(address); free(address); return 0; }
cudaError_t cudaHostRegister(void *address, size_t size, unsigned flags) { enter(); return ended(cuMemHostRegister_v2(address, size, flags ? flags : 1)); }
cudaError_t cudaHostUnregister(void *address) { return ended(cuMemHostUnregister(address)); }
cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *found, const void *address) {
    memset(found, 0, sizeof *found);
    found->type = stub_owns((unsigned long long)address, 1) ? cudaMemoryTypeDevice : stub_pins(address) ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
    found->devicePointer = found->type ? (void *)address : NULL;
    return 0;
}
cudaError_t cudaMemsetAsync(void *to, int value, size_t size, cudaStream_t stream) { return ended(cuMemsetD8Async((unsigned long long)to, value, size, stub_stream(stream))); }

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *found, unsigned flags, int priority) { (void)flags; (void)priority; enter(); return ended(cuStreamCreate((void **)found, 1)); }
cudaError_t cudaStreamCreateWithFlags(cudaStream_t *found, unsigned flags) { return cudaStreamCreateWithPriority(found, flags, 0); }
cudaError_t cudaStreamGetPriority(cudaStream_t stream, int *priority) { (void)stream; *priority = 0; return 0; }
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    stream = stub_stream(stream);
    return ended(cuStreamIsCapturing(stream) ? cudaErrorStreamCaptureUnsupported : cuStreamSynchronize(stream));
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) { return ended(cuStreamWaitEvent(stub_stream(stream), event, flags)); }
cudaError_t cudaStreamBeginCapture(cudaStream_t stream, enum cudaStreamCaptureMode mode) { (void)mode; return ended(cuStreamBeginCapture(stub_stream(stream))); }
cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph) { return ended(cuStreamEndCapture(stub_stream(stream), (void **)graph)); }
cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) { *status = cuStreamIsCapturing(stub_stream(stream)); return 0; }
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status, unsigned long long *id, cudaGraph_t *graph, const cudaGraphNode_t **nodes, const cudaGraphEdgeData **edges, size_t *count) {
    (void)nodes; (void)edges;
    *status = cuStreamIsCapturing(stub_stream(stream));
    if (id) *id = (unsigned long long)stub_captured(stub_stream(stream));
    if (graph) *graph = NULL;
    if (count) *count = 0;
    return 0;
}
cudaError_t cudaGraphInstantiate(cudaGraphExec_t *found, cudaGraph_t graph, unsigned long long flags) { (void)flags; *found = (void *)graph; return 0; }
cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *found, cudaGraph_t graph, unsigned long long flags) { return cudaGraphInstantiate(found, graph, flags); }
cudaError_t cudaGraphLaunch(cudaGraphExec_t graph, cudaStream_t stream) { return ended(cuGraphLaunch(graph, stub_stream(stream))); }
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *nodes, size_t *count) { (void)graph; (void)nodes; *count = 1; return 0; }
cudaError_t cudaGraphDestroy(cudaGraph_t graph) { (void)graph; return 0; }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t graph) { (void)graph; return 0; }

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *found, unsigned flags) { enter(); return ended(cuEventCreate((void **)found, flags & 3)); }
cudaError_t cudaEventDestroy(cudaEvent_t event) { (void)event; return 0; }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) { return ended(cuEventRecord(event, stub_stream(stream))); }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) { (void)flags; return cudaEventRecord(event, stream); }
cudaError_t cudaEventQuery(cudaEvent_t event) { return cuEventQuery(event); }
cudaError_t cudaEventSynchronize(cudaEvent_t event) { return ended(cuEventSynchronize(event)); }
cudaError_t cudaEventElapsedTime(float *found, cudaEvent_t from, cudaEvent_t to) { return ended(cuEventElapsedTime(found, from, to)); }

/* There are no kernels: operators run on CPU; see cpu_kernels.py. */
cudaError_t cudaLaunchKernel(const void *function, dim3 grid, dim3 block, void **arguments, size_t shared, cudaStream_t stream) {
    (void)function; (void)grid; (void)block; (void)arguments; (void)shared; (void)stream;
    return ended(cudaErrorNoKernelImageForDevice);
}
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *config, const void *function, void **arguments) { (void)config; (void)function; (void)arguments; return ended(cudaErrorNoKernelImageForDevice); }
cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *found, const void *function) { (void)function; memset(found, 0, sizeof *found); return 0; }
/* Symbols that torch resolves at startup but never calls. */
#define ABSENT(name) int name(void) { return cudaErrorNotSupported; }
ABSENT(cuDeviceGetAttribute)
ABSENT(cuFuncGetAttribute)
ABSENT(cuFuncSetAttribute)
ABSENT(cuFuncSetCacheConfig)
ABSENT(cuGetErrorString)
ABSENT(cuLaunchCooperativeKernel)
ABSENT(cuLaunchKernel)
ABSENT(cuLinkAddData_v2)
ABSENT(cuLinkComplete)
ABSENT(cuLinkCreate_v2)
ABSENT(cuModuleGetFunction)
ABSENT(cuModuleLoad)
ABSENT(cuModuleLoadData)
ABSENT(cuModuleLoadDataEx)
ABSENT(cuModuleUnload)
ABSENT(cuOccupancyMaxActiveBlocksPerMultiprocessor)
ABSENT(cuPointerGetAttribute)
ABSENT(cuTensorMapEncodeTiled)
/* Symbols that torch uses to report memory use in out-of-memory errors. */
ABSENT(absent)
cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **found, unsigned version, unsigned long long flags, enum cudaDriverEntryPointQueryResult *result) {
    (void)version; (void)flags;
    *found = dlsym(RTLD_DEFAULT, name);
    if (!*found) *found = (void *)absent;
    if (result) *result = cudaDriverEntryPointSuccess;
    return 0;
}
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) { (void)device; *flags = 0; *active = 1; return 0; }
int cuCtxGetCurrent(void **context) { enter(); return cuDevicePrimaryCtxRetain(context, 0); }

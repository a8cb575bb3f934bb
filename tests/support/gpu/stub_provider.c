/* What ONNX Runtime's real CUDA provider needs beyond stub_cudart.c. real_provider.py generates the functions that only
   have to succeed, among them all kernel launches.

   The provider's own code decides on placement, memory, cuDNN plans and graph captures. Each of these appends a
   letter to the file that STUB_PROVIDER_EVENTS names, so that a test can count them over several processes. */
#include <cuda_runtime_api.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { PLAN = 'p', CAPTURE = 'c', LAUNCH = 'g', PAGEABLE_COPY_IN_GRAPH = 'h' };
/* Values of cuDNN's enumerations. */
enum { EXECUTION_PLAN_DESCRIPTOR = 5, ENGINEHEUR_RESULTS = 202, TYPE_INT64 = 3, TYPE_INT32 = 23 };

int cuGraphLaunch(void *, void *);
int cuStreamEndCapture(void *, void *);
int cuStreamIsCapturing(void *);
int cuStreamSynchronize(void *);
void *stub_stream(void *);
int stub_pins(const void *);

static void record(char event) {
    int file = open(getenv("STUB_PROVIDER_EVENTS"), O_WRONLY | O_APPEND | O_CREAT, 0600);
    if (write(file, &event, 1) != 1) abort();
    close(file);
}

/* The limits of an L4. Kernel launchers divide by some of them. */
cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device) {
    memset(properties, 0, sizeof *properties);
    strcpy(properties->name, "absent");
    properties->totalGlobalMem = 1UL << 34;
    properties->major = 8;
    properties->minor = 9;
    properties->multiProcessorCount = 58;
    properties->warpSize = 32;
    properties->maxThreadsPerBlock = properties->maxThreadsDim[0] = properties->maxThreadsDim[1] = 1024;
    properties->maxThreadsDim[2] = 64;
    properties->maxThreadsPerMultiProcessor = 1536;
    properties->maxGridSize[0] = INT32_MAX;
    properties->maxGridSize[1] = properties->maxGridSize[2] = UINT16_MAX;
    properties->sharedMemPerBlock = 48 << 10;
    properties->sharedMemPerBlockOptin = 99 << 10;
    properties->sharedMemPerMultiprocessor = 100 << 10;
    return device ? cudaErrorInvalidDevice : cudaSuccess;
}
cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
    struct cudaDeviceProp properties;
    cudaError_t error = cudaGetDeviceProperties(&properties, device);
    switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: *value = properties.major; break;
    case cudaDevAttrComputeCapabilityMinor: *value = properties.minor; break;
    case cudaDevAttrMultiProcessorCount: *value = properties.multiProcessorCount; break;
    case cudaDevAttrMaxGridDimX: case cudaDevAttrMaxGridDimY: case cudaDevAttrMaxGridDimZ: *value = UINT16_MAX; break;
    default: *value = 0;
    }
    return error;
}
cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *attributes, const void *function) {
    (void)function;
    memset(attributes, 0, sizeof *attributes);
    attributes->ptxVersion = attributes->binaryVersion = 89;
    return cudaSuccess;
}

/* No kernel computes anything, so the provider reads zeros from the device. */
cudaError_t cudaMallocHost(void **address, size_t size) { return cudaHostAlloc(address, size, 0); }
cudaError_t cudaMemcpy(void *target, const void *source, size_t size, enum cudaMemcpyKind kind) {
    (void)source;
    if (kind == cudaMemcpyDeviceToHost) memset(target, 0, size);
    return cudaSuccess;
}
cudaError_t cudaMemcpyAsync(void *target, const void *source, size_t size, enum cudaMemcpyKind kind, cudaStream_t stream) {
    const void *host = kind == cudaMemcpyDeviceToHost ? target : source;
    int is_pageable = kind != cudaMemcpyDeviceToDevice && !stub_pins(host);
    if (is_pageable && cuStreamIsCapturing(stub_stream(stream))) record(PAGEABLE_COPY_IN_GRAPH);
    return cudaMemcpy(target, source, size, kind);
}

/* Waiting for a stream during its capture is an error, and invalidates the capture. */
static int is_capture_invalid;
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    stream = stub_stream(stream);
    if (!cuStreamIsCapturing(stream)) return cuStreamSynchronize(stream);
    is_capture_invalid = 1;
    return cudaErrorStreamCaptureUnsupported;
}
cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph) {
    cudaError_t error = cuStreamEndCapture(stub_stream(stream), graph);
    record(CAPTURE);
    if (!is_capture_invalid) return error;
    is_capture_invalid = 0;
    *graph = NULL;
    return cudaErrorStreamCaptureInvalidated;
}
cudaError_t cudaGraphLaunch(cudaGraphExec_t graph, cudaStream_t stream) {
    record(LAUNCH);
    return cuGraphLaunch(graph, stub_stream(stream));
}

/* cuDNN's heuristics find one engine for every operation. It has no knobs and needs no workspace. */
size_t cudnnGetVersion(void) { return CUDNN_VERSION; }
size_t cudnnGetCudartVersion(void) { return CUDART_VERSION; }
const char *cudnnGetErrorString(int error) { (void)error; return "cuDNN is a stub"; }
int cudnnBackendCreateDescriptor(int type, int **descriptor) {
    *descriptor = malloc(sizeof type);
    **descriptor = type;
    return 0;
}
int cudnnBackendDestroyDescriptor(int *descriptor) { free(descriptor); return 0; }
int cudnnBackendFinalize(const int *descriptor) {
    if (*descriptor == EXECUTION_PLAN_DESCRIPTOR) record(PLAN);
    return 0;
}
int cudnnBackendGetAttribute(const int *descriptor, int name, int type, int64_t capacity, int64_t *count, void *values) {
    (void)descriptor;
    if (count) *count = name == ENGINEHEUR_RESULTS || capacity == 1;
    if (values && capacity && type == TYPE_INT64) *(int64_t *)values = 0;
    if (values && capacity && type == TYPE_INT32) *(int32_t *)values = 0;
    return 0;
}
int cudnnDropoutGetStatesSize(void *handle, size_t *size) { (void)handle; *size = 0; return 0; }
static int measure_reduction(void *handle, void *reduction, void *input, void *output, size_t *size) {
    (void)handle; (void)reduction; (void)input; (void)output;
    *size = 0;
    return 0;
}
int cudnnGetReductionIndicesSize(void *, void *, void *, void *, size_t *) __attribute__((alias("measure_reduction")));
int cudnnGetReductionWorkspaceSize(void *, void *, void *, void *, size_t *) __attribute__((alias("measure_reduction")));
int cudnnGetRNNTempSpaceSizes(void *handle, void *rnn, int mode, void *data, size_t *workspace, size_t *reserve) {
    (void)handle; (void)rnn; (void)mode; (void)data;
    *workspace = *reserve = 0;
    return 0;
}
/* The provider asks for the layout of each recurrent weight, and requires a packed one. */
int cudnnGetTensorNdDescriptor(void *descriptor, int capacity, int *type, int *rank, int *dims, int *strides) {
    (void)descriptor;
    *type = 0;
    *rank = capacity;
    for (int i = 0; i < capacity; i++) dims[i] = strides[i] = 1;
    return 0;
}
